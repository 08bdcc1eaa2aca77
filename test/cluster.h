/*
 * cluster.h - etcd, a cluster of five nodes at most, and clients that check it.
 *
 * The nodes are called a to e. A function that takes `names` works on the nodes
 * whose letters are in that string. A typical test reads like this:
 *
 *     cluster_start("abc");
 *     load_start("ab", FAILOVER);
 *     node_kill(c);
 *     load_finish();
 *
 * etcd normally has one member. With ETCD_MEMBERS=3 in the environment it has
 * three, and load_start() ends by killing their leader. The fault that the test
 * injects next thus meets an etcd that is in the middle of an election.
 */
#ifndef CLUSTER_H
#define CLUSTER_H

#include "harness.h"

#include "../ring.h"

/* Run a shell command that must succeed. */
#define MUST(...) assert_int_equal(shell(__VA_ARGS__), 0)

/* ---- etcd. The programs etcd and etcdctl come from PATH. */

struct member {
    const char *name; /* The data directory is NAME, and the log NAME.log. */
    int port;
    int peer_port;
    pid_t pid;         /* It is 0 while the member is not running. */
    const char *flags; /* `etcdctl snapshot restore` takes the same flags. */
};

extern struct member etcd[3];
extern int etcd_count;
extern const char *etcd_host; /* The address that etcd listens on. */

/* Start the members that are not running, and wait until all of them work. */
void etcd_start(void);

/* Kill all members. */
void etcd_kill(void);

/* Restart the previous victim, and kill the leader. This function does nothing
 * if etcd has only one member. A test calls it before its second fault. */
void etcd_kill_leader(void);

/* Return the value of -etcd for a node that reaches etcd at this host. */
char *etcd_urls(const char *host);

/* Run etcdctl on the leader, and return its output. It must succeed. */
char *etcdctl(const char *arguments);

/* ---- The cluster */

extern struct node *a, *b, *c, *d, *e;

/* This prefix makes a node run $ESTORAJE_PLAIN, which `make test` builds
 * without sanitizers. With them, a node on a busy machine may need so long for
 * one large value that the others evict it. They also use much memory. */
#define PLAIN_SERVER "sh -c 'exec \"${ESTORAJE_PLAIN:-$0}\" \"$@\"'"

struct node *node_named(char name);

/* Give a node that has not started yet a disk of this size. The disk is empty
 * at each start. The test is skipped if the system does not allow that. */
void node_limit_disk(struct node *node, int megabytes);

/* Return the most memory that a node's process has ever used. */
size_t node_peak_memory_bytes(const struct node *node);

/* Start etcd, and set up the nodes without starting them. */
void cluster_create(void);

/* Start the named nodes at the same time, and do not wait for them. */
void cluster_spawn(const char *names);

/* Wait until exactly the running nodes are in the cluster, all of them are
 * ready, and all chains are as the ring wants them. */
void cluster_settle(void);

/* Spawn the named nodes and settle. cluster_start() first creates a cluster. */
void cluster_add(const char *names);
void cluster_start(const char *names);

/* Kill the nodes at one moment, so that none sees the end of another. */
void cluster_kill(const char *names);

/* These functions ask a node for /_cluster_status. status_view() returns 0
 * while the node is starting. */
bool status_has(const struct node *asked, const char *part);
long status_view(const struct node *asked);
int status_chains_with(const struct node *asked, const struct node *replica);

/* Return what a node answers to /_nodes/KEY. */
char *replicas_of(const struct node *asked, const char *key);

/* Return the position of a node in a key's chain, or -1 if it is not in it. */
int rank_of(const struct node *node, const char *key);

/* Return a key that begins with `prefix`, and for which rank_of() is `rank`. */
char *key_with_rank(const struct node *node, const char *prefix, int rank);

/* ---- Single requests. A key is written with its slash, as in "/key". */

/* Receive the response to http_start(), and close the connection. */
struct response request_end(FILE *connection);

/* Fail the test unless the write succeeds, or the read returns `value`. */
void put(const struct node *node, const char *key, const char *value);
void expect_read(const struct node *node, const char *key, const char *value);

/* Write or check `count` keys whose values all differ and have `len` bytes. */
void bulk_put(const struct node *node, int count, size_t len);
void bulk_expect(const struct node *node, int count, size_t len);

/* Have several writers send `count` values of 1 MiB to a node. The target of
 * each is `path` followed by a number. Return how many were stored. The test
 * fails unless all others got 503 or 507. */
int flood(const struct node *node, const char *path, int writers, int count);

/* ---- Load. A few threads write and read keys of their own through the named
 * nodes. Whatever else happens, it is a failure if they see an old value, miss
 * an acknowledged write, or see a write that was refused. */

/* What else the clients may see. */
enum tolerance {
    SEAMLESS,  /* No error, and no noticeable pause. */
    BUSY,      /* Any pause, but no error. */
    FULL_DISK, /* Any pause, and 507 for writes. */
    FAILOVER,  /* A pause of a few seconds, and 504 for writes. */
    OUTAGE     /* Any pause, 503, 504 and broken connections. */
};

/* While this is set, an acknowledged write may later turn out to be lost. */
extern _Atomic bool load_may_be_lost;

/* Start the clients, and return once they have written all of their keys. A
 * second load in the same test goes on with the same keys. */
void load_start(const char *names, enum tolerance tolerance);

/* Wait until each client has had a number of further writes acknowledged. */
void load_progress(void);

/* Wait for progress, stop the clients, and judge what they have seen. */
void load_stop(void);

/* Call load_stop(), and then read all keys through each running node. */
void load_finish(void);

#endif
