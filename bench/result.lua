-- Return the function with which the wrk scripts print their result for
-- bench.sh. The result is this line, with the latencies in microseconds:
--
--   result REQUESTS REQUESTS_PER_SECOND P50 P99 MAX ERRORS
--
-- ERRORS counts socket errors, timeouts and statuses of 400 and above.

return function(summary, latency)
    local errors = summary.errors
    local error_count = errors.status + errors.connect + errors.read
        + errors.write + errors.timeout
    local seconds = summary.duration / 1e6
    print(string.format("result %d %.0f %d %d %d %d", summary.requests,
        summary.requests / seconds, latency:percentile(50),
        latency:percentile(99), latency.max, error_count))
end
