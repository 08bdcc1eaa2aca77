/*
 * faults.h - The switches by which a test gives faults to a running node.
 *
 * They are in a file that both the test and the node map, because a node looks
 * at several of them whenever it reads the clock. faults.c lists their names.
 */
#ifndef FAULTS_H
#define FAULTS_H

constexpr int SWITCHES_MAX = 64;

/* A switch gets its name before it is counted, and then keeps that name. */
struct switches {
    _Atomic int count;
    char names[SWITCHES_MAX][32];
    _Atomic bool is_on[SWITCHES_MAX];
};

#endif
