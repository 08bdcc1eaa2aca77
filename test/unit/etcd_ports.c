/* The etcd port that a node puts into the view. Two etcd members on one host
 * must never get the same port, because etcd would refuse to start and the view
 * would be frozen. Which node proposes a seal is a matter of milliseconds, so
 * these tests choose the order of events by calling the server's functions.
 */
#define main estoraje_main
#include "../../estoraje.c"
#undef main

#include <setjmp.h>

#include <cmocka.h>

#define HOST "127.0.0.1"

enum { OUR_SLOT, SECOND_SLOT, THIRD_SLOT };

static struct view view;
static int occupying_fd;
static unsigned occupied_port;

static struct member *add_member(unsigned slot, const char *name,
                                 unsigned etcd_port) {
    struct member *member = &view.members[slot];

    *member = (struct member){.directory_id = slot + 1,
                              .host = HOST,
                              .peer_port = 9000 + slot,
                              .etcd_port = etcd_port};
    strcpy(member->name, name);
    return member;
}

/* Run one tick of the etcd client, and return the entry that it proposes for
 * this node. The etcd server has no address, so the swap goes nowhere. */
static const struct member *propose_own_entry(unsigned slot) {
    node->now += SEAL_DELAY_MS;
    etcd_step(&node->etcd);
    assert_int_equal(node->planner.proposal.number, view.number + 1);
    return &node->planner.proposal.members[slot];
}

/* Create a node that has not joined yet, and listen on a free port. */
static int set_up_node(void **state) {
    struct sockaddr_in address;
    socklen_t address_len = sizeof address;

    (void)state;
    node = xcalloc(1, sizeof *node);
    view = (struct view){.number = 20, .generation = 7};
    node->view = &view;
    node->my_slot = NO_SLOT;
    node->identity = IDENTITY_JOINED;
    node->etcd = (struct etcd_client){.generation = 7, .server_count = 1};
    node->etcd.servers[0].endpoint.is_resolving = true;
    node->sidecar = (struct sidecar){.can_run = true,
                                     .bind_host = HOST,
                                     .attempt_limit = SIDECAR_ATTEMPT_LIMIT};

    occupying_fd = socket_bind(HOST, 0);
    getsockname(occupying_fd, (struct sockaddr *)&address, &address_len);
    occupied_port = ntohs(address.sin_port);
    return listen(occupying_fd, 1);
}

static int tear_down_node(void **state) {
    (void)state;
    close(occupying_fd);
    free(node);
    return 0;
}

/* After kill -9 and a quick restart, the previous sidecar still holds our port.
 * A node that joins later takes the next free port. We must not move to that
 * port when we propose a seal. */
static void test_restarted_member_avoids_a_newcomers_port(void **state) {
    struct member *self = add_member(OUR_SLOT, "a", occupied_port);

    (void)state;
    self->runs_etcd = true;
    node->self = *self;
    node->self.etcd_port = 0;
    node->runtime = 2 * PEER_TIMEOUT_MS; /* The peers are unreachable. */
    assert_int_equal(propose_own_entry(OUR_SLOT)->etcd_port, occupied_port);

    node->my_slot = OUR_SLOT;
    node->sidecar.pid = getpid();
    self->status = MEMBER_READY;
    add_member(SECOND_SLOT, "b", occupied_port + 2);
    add_member(THIRD_SLOT, "c", occupied_port + 4);
    assert_int_equal(propose_own_entry(OUR_SLOT)->etcd_port, occupied_port);
    assert_true(view_is_seal(&node->planner.proposal));
}

/* Join at the address of a dead etcd member, and return our etcd port. */
static unsigned join_at_address_of_dead_member(const char *name) {
    struct member *dead = add_member(0, "old", occupied_port);

    dead->runs_etcd = true;
    node->runtime = 2 * PEER_TIMEOUT_MS; /* The peers are unreachable. */
    node->self = *dead;
    node->self.directory_id = 99;
    strcpy(node->self.name, name);
    node->sidecar.pid = getpid(); /* This skips the check with bind(). */
    return propose_own_entry(1)->etcd_port;
}

/* The dead node remains an etcd member until it is decommissioned. */
static void test_new_name_at_an_old_address_gets_another_port(void **state) {
    (void)state;
    assert_int_equal(join_at_address_of_dead_member("new"), occupied_port + 2);
}

/* The firewall may have no other port open. */
static void test_replacement_inherits_the_port(void **state) {
    (void)state;
    assert_int_equal(join_at_address_of_dead_member("old"), occupied_port);
}

/* Join an empty view, and return our etcd port. */
static unsigned join_with_peer_port(unsigned peer_port) {
    node->self = (struct member){.directory_id = 99, .peer_port = peer_port};
    node->sidecar.pid = getpid(); /* This skips the check with bind(). */
    return propose_own_entry(0)->etcd_port;
}

/* Nodes of different clusters cannot see each other's ports in their views. */
static void test_default_port_follows_the_peer_port(void **state) {
    (void)state;
    assert_int_equal(join_with_peer_port(9000), 2379);
    assert_int_equal(join_with_peer_port(9001), 2381);
}

/* Otherwise a later seal could make this node the only etcd member. */
static void test_member_without_the_etcd_program_leaves_etcd(void **state) {
    struct member *self = add_member(OUR_SLOT, "a", occupied_port);

    (void)state;
    self->runs_etcd = true;
    node->self = *self;
    node->runtime = 2 * PEER_TIMEOUT_MS; /* The peers are unreachable. */
    node->sidecar.can_run = false;

    const struct member *entry = propose_own_entry(OUR_SLOT);
    assert_false(entry->runs_etcd);
    assert_int_equal(entry->etcd_port, 0);
    assert_true(view_is_seal(&node->planner.proposal));
}

#define NODE_TEST(test) \
    cmocka_unit_test_setup_teardown(test, set_up_node, tear_down_node)

int main(void) {
    const struct CMUnitTest tests[] = {
        NODE_TEST(test_restarted_member_avoids_a_newcomers_port),
        NODE_TEST(test_new_name_at_an_old_address_gets_another_port),
        NODE_TEST(test_replacement_inherits_the_port),
        NODE_TEST(test_default_port_follows_the_peer_port),
        NODE_TEST(test_member_without_the_etcd_program_leaves_etcd),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
