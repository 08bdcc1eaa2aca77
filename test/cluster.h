/*
 * cluster.h - etcd, a cluster of five nodes at most, and clients that check it.
 *
 * The nodes are called a to e. A function that takes `names` works on the nodes
 * whose letters are in that string. A typical test reads like this:
 *
 *     cluster_start("abc");
 *     load_start("ab");
 *     node_kill(c);
 *     load_finish(FAILOVER);
 */
#ifndef CLUSTER_H
#define CLUSTER_H

#include "harness.h"

#include "../ring.h"

/* ---- etcd. The programs etcd and etcdctl come from PATH. */

struct member {
    const char *name; /* The data directory is NAME, and the log NAME.log. */
    int port;
    int peer_port;
    pid_t pid;
    const char *flags; /* A test may add to these before etcd_start(). */
};

extern struct member etcd[3];
extern const char *etcd_host; /* The address that etcd listens on. */

/* Start all members, and wait until they work. */
void etcd_start(void);
void etcd_kill(struct member *member);
char *etcd_url(const struct member *member);

/* Run etcdctl on a member, and return its output. It must succeed. */
char *etcdctl(const struct member *member, const char *arguments);

/* ---- The cluster */

extern struct node *a, *b, *c, *d, *e;

/* This prefix makes a node run $ESTORAJE_PLAIN, which `make test` builds
 * without sanitizers. With them, a node on a busy machine may need so long for
 * one large value that the others evict it. They also use much memory. */
#define PLAIN_SERVER "sh -c 'exec \"${ESTORAJE_PLAIN:-$0}\" \"$@\"'"

struct node *node_named(char name);

/* Set up etcd and the nodes, but start nothing. */
void cluster_create(int member_count);

/* Start the named nodes at the same time, and do not wait for them. */
void cluster_spawn(const char *names);

/* Wait until exactly these nodes are in the cluster, all of them are ready, and
 * all chains are as the ring wants them. */
void cluster_settle(const char *names);

/* Do all of the above, with an etcd of one member. */
void cluster_start(const char *names);

/* Kill the nodes at one moment, so that none sees the end of another. */
void cluster_kill(const char *names);

/* Delete the data directories of nodes that are not running. */
void cluster_wipe(const char *names);

/* These functions ask a node for /_cluster_status. status_has() ignores white
 * space, and status_view() returns 0 while the node is starting. */
bool status_has(const struct node *asked, const char *part);
long status_view(const struct node *asked);
int status_chains_with(const struct node *asked, const struct node *replica);

/* Return the address of a key's head, followed by those of its other replicas,
 * as /_nodes prints them. */
char *replicas_of(const struct node *asked, const char *key);

/* ---- Single requests. A key is written with its slash, as in "/key". */

/* Send a request that may take long, and later receive its response. */
FILE *request_begin(const struct node *node, const char *line,
                    const char *headers, const char *body);
struct response request_end(FILE *connection);

/* Fail the test unless the write succeeds, or the read returns `value`. */
void put(const struct node *node, const char *key, const char *value);
void expect_read(const struct node *node, const char *key, const char *value);

/* Write or check `count` keys whose values all differ and have `len` bytes. */
void bulk_put(const struct node *node, int count, size_t len);
void bulk_expect(const struct node *node, int count, size_t len);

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

/* Start the clients, and return once they have written all of their keys. A
 * second load in the same test goes on with the same keys. */
void load_start(const char *names);

/* Wait until each client has had a number of further writes acknowledged. */
void load_progress(void);

/* Stop the clients, and judge what they have seen. */
void load_stop(enum tolerance tolerance);

/* Read all keys of the stopped clients through each of the named nodes. */
void load_verify(const char *names);

/* Call the three functions above, with the nodes of load_start(). */
void load_finish(enum tolerance tolerance);

#endif
