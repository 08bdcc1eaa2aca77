/*
 * cluster.h - etcd, up to seven nodes, and a client that checks the cluster.
 *
 * The nodes are called a to g. A function that takes `names` works on the nodes
 * whose letters are in that string. A typical test reads like this:
 *
 *     cluster_start("abc");
 *     load_start("ab", SEAMLESS);
 *     node_kill(c);
 *     load_finish();
 */
#ifndef CLUSTER_H
#define CLUSTER_H

#include "harness.h"

#include "../../ring.h"

/* A request that should not succeed is watched for this long. */
constexpr int MOMENT_MS = 1000;

/* ---- etcd. The programs etcd and etcdctl come from PATH. */

extern struct etcd {
    int port;
    int peer_port;
    pid_t pid;         /* It is 0 while etcd is not running. */
    const char *flags; /* `etcdctl snapshot restore` takes the same flags. */
} etcd;

/* Start etcd on the directory "etcd", and wait until it works. */
void etcd_start(void);
void etcd_kill(void);

/* Run etcdctl, which must succeed, and return its output. Skip the test if it
 * is not installed. */
char *etcdctl(const char *arguments);

/* Return the view that etcd has, as etcdctl prints it. */
char *etcd_view(void);

/* Put a's view into etcd, changed by a script for sed, with a new checksum. */
void etcd_fork_view(const char *script);

/* The address that etcd listens on. */
extern const char *etcd_host;

/* ---- The cluster */

extern struct node *a, *b, *c, *d, *e, *f, *g;

struct node *node_named(char name);

/* Start etcd, and set up the nodes without starting them. */
void cluster_create(void);

/* Start the named nodes at the same time, and do not wait for them. */
void cluster_spawn(const char *names);

/* A node is settled if it is ready, reaches all of `node_count` nodes, and sees
 * no move. A cluster is settled if that holds for all nodes that run. */
bool node_is_settled(const struct node *node, int node_count);
bool cluster_is_settled(void);
void cluster_settle(void);

/* Spawn the named nodes and settle. cluster_start() first creates a cluster. */
void cluster_add(const char *names);
void cluster_start(const char *names);

/* Ask a node to remove the node with this name, and return the status. */
int remove_node(const struct node *asked, const char *name);

void cluster_signal(const char *names, int signal_number);

/* Kill the nodes at one moment, so that none sees the end of another. */
void cluster_kill(const char *names);

/* ---- Looking at a node */

/* Return whether /_ready says 503, with a reason that contains `part`. */
bool is_unready_with(const struct node *node, const char *part);

/* Start some empty nodes. Expect that each waits outside the cluster, serves no
 * key, leaves etcd as it is, and gives `reason` in its log and in /_ready. */
void expect_kept_waiting(const char *names, const char *reason);

/* Return the body of a response to GET without its spaces and newlines. */
char *json_get(const struct node *asked, const char *path);

/* Return whether /_cluster_status, in that form, contains `part`. */
bool status_has(const struct node *asked, const char *part);

/* Return whether the view of the node that is asked has the other node. */
bool knows(const struct node *asked, const struct node *other);

/* Wait until a node says that it cannot reach exactly `count` others. */
void await_unreachable(const struct node *asked, int count);

/* Return the bytes that some nodes have read ("rchar:") or written ("wchar:"),
 * in files and sockets together. */
size_t cluster_io(const char *names, const char *label);

/* Return a new key that has all nodes of `with` as replicas, and no node of
 * `without`. Node a is asked, so it must be running. */
char *key_placed(const char *with, const char *without);

/* ---- Batches */

/* A batch is `count` keys that begin with `prefix`. Their values all differ,
 * and have `len` bytes. */
struct batch {
    const char *prefix;
    int count;
    size_t len;
};

void batch_put(const struct node *node, struct batch batch);
void batch_delete(const struct node *node, struct batch batch);
void batch_expect(const struct node *node, struct batch batch);

/* Expect that a listing of the prefix has each of the keys once, and no other
 * key. With a count of 0, it must be empty. */
void batch_expect_listed(const struct node *node, struct batch batch);

/* Wait until a node's logs have all values of which it is a replica. This reads
 * no key, so only repair can bring them there. */
void batch_await(const struct node *node, struct batch batch);

/* ---- Load. A client in another thread writes, deletes and reads keys through
 * the named nodes. The test always fails if the client sees an old value,
 * misses an acknowledged write or delete, or sees a write that was refused. */

constexpr int LOAD_KEYS = 64;

/* What else the client may see. */
enum tolerance {
    SEAMLESS, /* No error, no node that is not ready, no pause of 0.5 s. */
    MOVING,   /* The same, but no pause of a second. */
    SLOW,     /* No error, but any pause. */
    FLOODED,  /* Writes may get 503 or 504, but reads must succeed. */
    OUTAGE    /* 503, 504 and broken connections. */
};

/* Start the client, and return once it has written all of its keys. A second
 * load in the same test goes on with the same keys. */
void load_start(const char *names, enum tolerance tolerance);

/* Wait until the client has had a number of further writes acknowledged. */
void load_progress(void);

/* Wait for progress, stop the client, and judge what it has seen. Return the
 * milliseconds that its slowest request since load_start() took. */
int load_stop(void);

/* Call load_stop(), and then read all keys through each running node. */
void load_finish(void);

#endif
