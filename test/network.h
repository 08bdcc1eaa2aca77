/*
 * network.h - A cluster whose network can be broken or made slow.
 *
 * A program that links network.c runs as root of a user namespace of its own,
 * so it needs Linux but no privileges. Each node is on a "machine", which is a
 * network namespace with one cable to a router. etcd and the clients are on
 * that router, where nft drops or rejects packets. tc makes a cable slow.
 */
#ifndef NETWORK_H
#define NETWORK_H

#include "cluster.h"

/* Call cluster_create(), and prepare machines for a to d. The test is skipped
 * unless this system has allowed us to enter the namespace. */
void network_create(void);

/* Apply an nft statement, such as "drop", to the packets in one direction. */
void network_break(const struct node *from, const struct node *to,
                   const char *statement);

/* Cut a node off from the other nodes and from etcd, but not from clients. */
void network_isolate(const struct node *node);

/* Remove all nft rules. Limits stay as they are. */
void network_repair(void);

/* Limit what a node can receive to a rate such as "10mbit". */
void network_limit(const struct node *node, const char *rate);

/* Wait until a node has received a MiB since its limit was set. */
void network_await_transfer(const struct node *node);

#endif
