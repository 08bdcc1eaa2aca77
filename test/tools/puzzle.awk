# puzzle.awk - Shorten the trace of a run that was not linearizable.
#
# The output has the requests around the one that the checker blames, the faults
# and epochs that led up to them, and the state of each node at that request.

BEGIN {
    REQUESTS_BEFORE = 6
    REQUESTS_AFTER = 4
    EARLIER_EVENTS = 15 # How many events to show before the first request.
    INDENT = "           " # As wide as the time at the start of a line.
}

# The first line is the checker's verdict.
NR == 1 {
    match($0, /#[0-9]+/)
    blamed_id = substr($0, RSTART, RLENGTH)
    next
}

/^SEED=/ || $3 == "logs:" || /failed without effect/ { next }

# A request: "1.5 key 0 via h2: #7 read -> 5 (client 1, 1.4 to 1.5)".
$2 == "key" {
    match($0, /#[0-9]+ /)
    request = substr($0, RSTART + RLENGTH)
    sub(/ \(client.*/, "", request)
    host = substr($5, 1, length($5) - 1)
    line = sprintf("%9s  request to %s: %s (sent at %s)", $1, host, request,
                   $(NF - 2))
    if ($6 == blamed_id) {
        line = line "   <== IMPOSSIBLE" snapshot()
        blamed = request_count + 1
    }
    events[++event_count] = line
    request_at[++request_count] = event_count
    is_request[event_count] = 1
    if ($7 == "write")
        write_at[$8] = event_count
    if ($7 == "read")
        value_read[request_count] = $9
    next
}

# A node's state: "1.5 h2: epoch 9, replicas h0 h2: active, last 9.1, ...". It
# counts as an event only when an epoch becomes active on that node.
$3 == "epoch" {
    state[$2] = substr($0, index($0, $2))
    if (!/: active/ || active_epoch[$2] == $4)
        next
    active_epoch[$2] = $4
}

/ is killed| loses power| exits with/ {
    match($0, /h[0-9]/)
    host = substr($0, RSTART, RLENGTH)
    state[host ":"] = host ": not running"
    active_epoch[host ":"] = ""
}

{ events[++event_count] = $0 }

# Return the latest state of every node, one per line.
function snapshot(    i, text) {
    text = "\n" INDENT "  At this moment:"
    for (i = 0; i <= 9; i++)
        if (("h" i ":") in state)
            text = text "\n" INDENT "    " state["h" i ":"]
    return text
}

END {
    first = blamed > REQUESTS_BEFORE ? blamed - REQUESTS_BEFORE : 1
    last = blamed + REQUESTS_AFTER
    if (last > request_count)
        last = request_count

    for (i = request_at[first]; i <= request_at[last]; i++)
        is_shown[i] = 1

    # Add the writes that those requests read, and the latest other events.
    for (i = first; i <= last; i++)
        if (value_read[i] in write_at)
            is_shown[write_at[value_read[i]]] = 1
    for (i = request_at[first] - 1; i >= 1 && added < EARLIER_EVENTS; i--) {
        if (!is_request[i]) {
            is_shown[i] = 1
            added++
        }
    }

    for (i = 1; i <= event_count; i++) {
        if (is_shown[i] && i > 1 && !is_shown[i - 1])
            print INDENT "..."
        if (is_shown[i])
            print events[i]
    }
}
