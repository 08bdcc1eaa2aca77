/*
 * sidecar.h - The etcd sidecars that the nodes start.
 *
 * A sidecar is configured by the arguments that the server gives to its script.
 * The sidecars with the same directory name form a generation, which is a
 * single register. Raft is not simulated: a transaction takes effect at once if
 * a majority of the members is running and connected, and fails otherwise.
 *
 * A member's directory is a file on its host's disk. That file is empty until
 * the member has taken part in a transaction.
 */

#define MAX_SIDECAR_START_TIME (200 * MS)

static bool sidecar_is_listening(const struct sim_sidecar *sidecar) {
    return sidecar->lifeline != NULL && sim_time() >= sidecar->listens_at;
}

/* Return the directory of a host's running sidecar. */
static struct inode *sidecar_inode(struct host *host) {
    const char *name = host->process.sidecar.directory;

    return &host->disk.inodes[*sim_disk_entry(&host->disk, name)];
}

/* Return the generation that the name of an etcd directory ends with. */
static uint64_t directory_generation(const char *name) {
    return strtoull(strrchr(name, '-') + 1, NULL, 10);
}

/* Start etcd, which creates its directory if the directory is missing. The
 * second word of the arguments is that directory, and the last word lists the
 * members as NAME=URL. */
static void sidecar_launch(struct host *host, const char *arguments,
                           struct handle *lifeline) {
    struct sim_sidecar *sidecar = &host->process.sidecar;
    const char *directory = text_after(arguments, " ");
    const char *members = strrchr(arguments, ' ');

    if (sidecar->lifeline != NULL)
        run_fail("%s starts a second sidecar", host->name);
    *sidecar = (struct sim_sidecar){
        .lifeline = lifeline,
        .listens_at = sim_time() + random_between(MS, MAX_SIDECAR_START_TIME)};
    sscanf(directory, "%31s", sidecar->directory);
    sidecar->generation = directory_generation(sidecar->directory);
    for (const char *c = members; *c != '\0'; c++) {
        if (*c == '=')
            sidecar->member_count++;
    }
    sim_disk_create(&host->disk, sidecar->directory);
}

static void sidecar_stop(struct host *host) {
    host->process.sidecar = (struct sim_sidecar){0};
}

/* Delete the directories of all generations before the one in `newest`. */
static void sidecar_delete_old_directories(struct sim_disk *disk,
                                           const char *newest) {
    for (unsigned i = 0; i < DISK_MAX_NAMES; i++) {
        const char *name = disk->names[i];

        if (text_after(name, "etcd-") != NULL &&
            directory_generation(name) < directory_generation(newest))
            disk->cached[i] = NO_INODE;
    }
}

static bool host_runs_generation(const struct host *host, uint64_t generation) {
    const struct sim_sidecar *sidecar = &host->process.sidecar;

    return sidecar_is_listening(sidecar) && sidecar->generation == generation;
}

/* Return how many members of a generation are running and have its data. */
static unsigned generation_healthy_count(uint64_t generation) {
    unsigned count = 0;

    for (unsigned i = 0; i < HOST_COUNT; i++) {
        if (host_runs_generation(&hosts[i], generation) &&
            sidecar_inode(&hosts[i])->size > 0)
            count++;
    }
    return count;
}

/* Record on a member's disk that the member has its generation's data. */
static void sidecar_fill_directory(struct host *host) {
    struct inode *directory = sidecar_inode(host);

    if (directory->size > 0)
        return;
    inode_resize(directory, 1);
    inode_sync(directory);
    sim_disk_sync_directory(&host->disk);
}

/* This is defined in invariants.h. */
static void check_generation_is_new(const struct etcd_register *etcd);

/* Return the register of a host's sidecar, or NULL if that sidecar cannot reach
 * a majority. A majority of empty directories knows of no earlier value. */
static struct etcd_register *sidecar_reach_majority(const struct host *host) {
    const struct sim_sidecar *sidecar = &host->process.sidecar;
    struct host *voters[HOST_COUNT];
    unsigned voter_count = 0, empty_count = 0;

    for (unsigned i = 0; i < HOST_COUNT; i++) {
        bool is_cut_off =
            i != host->index && network_is_blocked(host->index, i);

        if (is_cut_off || !host_runs_generation(&hosts[i], sidecar->generation))
            continue;
        voters[voter_count++] = &hosts[i];
        if (sidecar_inode(&hosts[i])->size == 0)
            empty_count++;
    }
    if (2 * voter_count <= sidecar->member_count)
        return NULL;

    struct etcd_register *etcd = sim_etcd_register(sidecar->generation);
    if (2 * empty_count > sidecar->member_count) {
        check_generation_is_new(etcd);
        etcd->value[0] = '\0';
    }
    for (unsigned i = 0; i < voter_count; i++)
        sidecar_fill_directory(voters[i]);
    return etcd;
}

/* ---- What the network needs to know about etcd. */

static bool machine_runs_etcd(unsigned machine) {
    return machine == ETCD_MACHINE ||
           sidecar_is_listening(&hosts[machine].process.sidecar);
}

/* Return the register that answers on a machine now, or NULL if none does. */
static struct etcd_register *machine_etcd_register(unsigned machine) {
    if (machine == ETCD_MACHINE)
        return sim_etcd_register(0);
    if (!machine_runs_etcd(machine))
        return NULL;
    return sidecar_reach_majority(&hosts[machine]);
}
