/*
 * aims.c - Wait for a moment in the work of the nodes, to aim a fault at it.
 *
 * A node is between two phases of an operation for a millisecond, and between
 * two steps of its stop for no time at all. A random time would hardly ever hit
 * those. So the nodes report such moments, and a fault can wait for one.
 */
#include "sim.h"

static struct aim aim;
static struct fiber *waiter; /* Only one fiber at a time waits. */
static struct machine *hit;

/* Wait for a moment. Return the machine that it has come on, or null if it has
 * not come by a deadline. */
struct machine *aims_await(struct aim wanted, int64_t deadline) {
    aim = wanted;
    waiter = this_fiber;
    hit = nullptr;
    while (hit == nullptr && now < deadline)
        wait_until(deadline);
    waiter = nullptr;
    return hit;
}

void aims_on(enum moment moment) {
    bool is_wanted = waiter != nullptr && moment == aim.moment &&
                     (aim.machine == nullptr || aim.machine == this_machine);

    if (!is_wanted || --aim.count > 0)
        return;
    hit = this_machine;
    fiber_wake(waiter, now);
    waiter = nullptr;
    if (aim.interrupts)
        sleep_for(0);
}
