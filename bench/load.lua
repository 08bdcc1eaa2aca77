-- The wrk script that generates the requests for bench.sh.
--
-- Usage: wrk [OPTIONS] -s bench/load.lua URL -- MODE KEYS VALUE_BYTES [PORT...]
--
-- MODE is one of:
--   get    Read random keys.
--   put    Write random keys.
--   fill   Write every key once, in order, and then exit.
--
-- To load several nodes, give one PORT for each wrk thread. If DELAY_MS is set
-- in the environment, each connection waits that long before every request.
--
-- Except in fill mode, the script ends by printing this line:
--
--   result REQUESTS P99_MICROSECONDS MAX_MICROSECONDS ERRORS
--
-- ERRORS counts socket errors, timeouts and statuses of 400 and above.

local HOST = "127.0.0.1"
local COMMON_HEADER = " HTTP/1.1\r\nHost: " .. HOST .. "\r\n"
local HEALTH_REQUEST = "GET /_health" .. COMMON_HEADER .. "\r\n"

-- Fill mode pipelines its requests to save system calls.
local FILL_BATCH_SIZE = 16

-- A connection sends a batch only after its previous batch has completed. After
-- the last key, fill mode sends this many health checks, which gives every
-- connection time to complete its writes.
local FILL_TRAILING_REQUESTS = 50000

local key_count
local put_suffix -- Everything in a PUT request that follows the key.

local function key_path(key)
    return "/key-" .. string.format("%08d", key)
end

local function random_key()
    return math.random(0, key_count - 1)
end

local function put_request(key)
    return "PUT " .. key_path(key) .. put_suffix
end

local function random_get()
    return "GET " .. key_path(random_key()) .. COMMON_HEADER .. "\r\n"
end

local function random_put()
    return put_request(random_key())
end

-- wrk generates one batch at startup to validate it, and never sends it.
local next_key = -FILL_BATCH_SIZE

local function fill_batch()
    local batch = {}
    for i = 1, FILL_BATCH_SIZE do
        if next_key < key_count then
            batch[i] = put_request(next_key)
        else
            batch[i] = HEALTH_REQUEST
        end
        next_key = next_key + 1
    end
    if next_key > key_count + FILL_TRAILING_REQUESTS then
        os.exit(0)
    end
    return table.concat(batch)
end

local GENERATORS = { get = random_get, put = random_put, fill = fill_batch }

-- wrk calls the global functions setup, init, request, delay and done.

local thread_count = 0

function setup(thread)
    thread:set("thread_index", thread_count)
    thread_count = thread_count + 1
end

function init(args)
    local mode = args[1]
    local value_bytes = tonumber(args[3])
    local port = args[4 + thread_index]
    local delay_ms = tonumber(os.getenv("DELAY_MS"))

    key_count = tonumber(args[2])
    put_suffix = COMMON_HEADER .. "Content-Length: " .. value_bytes
        .. "\r\n\r\n" .. string.rep("v", value_bytes)
    math.randomseed(os.time() + thread_index)

    request = assert(GENERATORS[mode], "MODE must be get, put or fill")
    if port then
        wrk.thread.addr = wrk.lookup(HOST, port)[1]
    end
    if delay_ms then
        delay = function()
            return delay_ms
        end
    end
end

function done(summary, latency)
    local errors = summary.errors
    local error_count = errors.status + errors.connect + errors.read
        + errors.write + errors.timeout
    print(string.format("result %d %d %d %d", summary.requests,
        latency:percentile(99), latency.max, error_count))
end
