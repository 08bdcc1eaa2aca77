-- The wrk script that generates the requests for bench.sh.
--
-- Usage: wrk [OPTIONS] -s bench/load.lua URL -- MODE KEYS VALUE_BYTES [PORT...]
--
-- MODE is one of:
--   get    Read random keys.
--   put    Write random keys.
--   wait   Wait for random keys that never appear.
--   etcd   Write random keys to etcd, through its HTTP/JSON gateway.
--   fill   Write every key once, in order, and then exit.
--
-- To load several nodes, give one PORT for each wrk thread. If DELAY_MS is set
-- in the environment, each connection waits that long before every request. If
-- DUE_AT is set, fill mode writes other keys, which expire at that Unix time.
--
-- Except in fill mode, the script ends by printing the line that result.lua
-- describes.

local print_result = dofile("bench/result.lua")

local HOST = "127.0.0.1"
local DUE_AT = tonumber(os.getenv("DUE_AT"))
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
local etcd_value -- The value in base64.

local function key_path(key)
    return "/key-" .. string.format("%08d", key)
end

local function random_key()
    return math.random(0, key_count - 1)
end

local function put_request(key)
    if DUE_AT then
        local ttl = "\r\nTTL: " .. math.max(DUE_AT - os.time(), 1) .. "\r\n"
        return "PUT /expiring-" .. key .. put_suffix:gsub("\r\n", ttl, 1)
    end
    return "PUT " .. key_path(key) .. put_suffix
end

local function random_get()
    return "GET " .. key_path(random_key()) .. COMMON_HEADER .. "\r\n"
end

local function random_wait()
    return "GET /absent-" .. random_key() .. "?wait=60" .. COMMON_HEADER .. "\r\n"
end

local function random_put()
    return put_request(random_key())
end

-- etcd expects base64. Any twelve letters and digits are valid base64.
local function random_etcd_put()
    local body = string.format('{"key":"key%09d","value":"%s"}', random_key(),
        etcd_value)
    return "POST /v3/kv/put" .. COMMON_HEADER .. "Content-Length: " .. #body
        .. "\r\n\r\n" .. body
end

-- Return the base64 encoding of `count` times the letter "v".
local function base64_value(count)
    local endings = { [0] = "", [1] = "dg==", [2] = "dnY=" }
    return string.rep("dnZ2", math.floor(count / 3)) .. endings[count % 3]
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

local GENERATORS = {
    get = random_get,
    put = random_put,
    wait = random_wait,
    etcd = random_etcd_put,
    fill = fill_batch,
}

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
    etcd_value = base64_value(value_bytes)
    math.randomseed(os.time() + thread_index)

    request = assert(GENERATORS[mode], "MODE must be get, put, wait, etcd or fill")
    if port then
        wrk.thread.addr = wrk.lookup(HOST, port)[1]
    end
    if delay_ms then
        delay = function()
            return delay_ms
        end
    end
end

done = print_result
