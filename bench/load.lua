-- The script that tells wrk which requests to send, and judges the responses.
--
-- Usage: wrk OPTIONS -s bench/load.lua URL -- MODE KEYS VALUE_BYTES URL...
--
-- The threads take the URLs in turn. Looking at every response would make wrk
-- slower than the server, so the modes that are measured check only statuses
-- and the total size. The mode "check" compares every byte.
--
-- The script exits with 1 after any error, or if a server has stopped responding.
-- Otherwise, it ends with the figures that bench.sh reads. Only the modes with
-- `counts_errors` count their errors instead.

local function fail(message)
    print(message)
    os.exit(1)
end

local function format(method, path, body)
    local length = body and "Content-Length: " .. #body .. "\r\n" or ""
    return method .. " " .. path .. " HTTP/1.1\r\nHost: bench\r\n" .. length
        .. "\r\n" .. (body or "")
end

-- Keys are numbered from 1. Each value begins with the path of its key.
local function path_of(key) return string.format("/bench-%08d", key) end
local function value_of(key) return path_of(key) .. padding end
local function get(key) return format("GET", path_of(key)) end
local function put(key) return format("PUT", path_of(key), value_of(key)) end
local function put_all(keys)
    local pipeline = {}
    for i, key in ipairs(keys) do pipeline[i] = put(key) end
    return table.concat(pipeline), #keys
end

-- A random suffix makes a new key, which lies between two of the numbered ones.
local function suffix() return string.format("%08d", math.random(99999999)) end
local function insert(key) return format("PUT", path_of(key) .. suffix(), value_of(key)) end

-- etcd wants base64, in which any four letters or digits stand for three bytes.
local function base64_of_length(bytes)
    local ends = { [0] = "", "dg==", "dnY=" }
    return string.rep("dnZ2", math.floor(bytes / 3)) .. ends[bytes % 3]
end
local function etcd(op, json) return format("POST", "/v3/kv/" .. op, json) end
local function etcd_pair(key, ending)
    return ('{"key":"%020d%s","value":"%s"}'):format(key, ending or "", etcd_value)
end
local function etcd_insert(key) return etcd("put", etcd_pair(key, suffix())) end
local function etcd_put_all(keys)
    local puts = {}
    for i, key in ipairs(keys) do puts[i] = '{"request_put":' .. etcd_pair(key) .. "}" end
    return etcd("txn", '{"success":[' .. table.concat(puts, ",") .. "]}"), 1
end

local function at_random(make_request)
    function request() return make_request(math.random(key_count)) end
end

-- Pause before each request, for a random time whose mean is $PAUSE_MS. With this
-- distribution, the requests of many clients are spread evenly from the start on.
local function with_pauses(make_request)
    local mean_ms = tonumber(os.getenv("PAUSE_MS"))

    at_random(make_request)
    function delay() return -mean_ms * math.log(1 - math.random()) end
end

-- Jump through the keys by a large prime, so that none comes twice in one pass.
-- wrk must have one thread, because a second would read the same keys again.
local function scattered(make_request)
    local key = 0

    function request()
        key = (key + 40507) % key_count
        return make_request(key + 1)
    end
end

-- Write each key once, in random order, and then exit. make_batch() returns the
-- requests for a list of keys, and how many requests those are.
local function once_each(make_batch, batch_size)
    local unsent, unanswered = {}, 0
    for key = 1, key_count do
        local place = math.random(key)
        unsent[key] = unsent[place]
        unsent[place] = key
    end

    -- wrk parses the first batch of its first thread, but does not send it.
    local is_trial = thread_index == 0

    function request()
        if is_trial then
            is_trial = false
            return (make_batch({ unpack(unsent, 1, math.min(batch_size, #unsent)) }))
        end
        if #unsent == 0 then return "" end

        local keys = {}
        for i = 1, math.min(batch_size, #unsent) do keys[i] = table.remove(unsent) end
        local batch, count = make_batch(keys)
        unanswered = unanswered + count
        if unanswered > 10000 then fail("connections have broken") end
        return batch
    end
    function response(status, _, body)
        if status >= 300 then fail("a write got " .. status .. " " .. body) end
        unanswered = unanswered - 1
        if unanswered == 0 and #unsent == 0 then os.exit(0) end
    end
end

-- List the ten keys that differ from a random one only in their last digit.
local function list()
    function request()
        local prefix = path_of(math.random(10, key_count - 10)):sub(2, -2)
        return format("GET", "/?list&prefix=" .. prefix)
    end
    function response(_, _, body)
        if #body ~= 10 * #path_of(1) then fail("a listing does not have ten keys") end
    end
end

-- List the thousand keys that differ from a random one only in their last three digits.
local function list_thousand(key)
    return format("GET", "/?list&prefix=" .. path_of(key):sub(2, -4))
end

-- Read and rewrite random keys. Each thread must have exactly one connection.
local function check()
    local key, is_write

    function request()
        key, is_write = math.random(key_count), math.random(3) == 1
        return is_write and put(key) or get(key)
    end
    function response(status, _, body)
        local expected = is_write and "200" or "200" .. value_of(key)
        if status .. body == expected then return end
        fail(path_of(key) .. " got " .. status .. " " .. body:sub(1, 100))
    end
end

local MODES = {
    read = { at_random, get, reads_values = true },
    hot = { at_random, get, counts_errors = true },
    occasional = { with_pauses, get, counts_errors = true },
    write_flood = { at_random, put, counts_errors = true },
    list_flood = { at_random, list_thousand, counts_errors = true },
    cold = { scattered, get, reads_values = true },
    write = { at_random, put },
    insert = { at_random, insert },
    list = { list },
    fill = { once_each, put_all, 16 },
    check = { check },
    etcd_insert = { at_random, etcd_insert },
    etcd_fill = { once_each, etcd_put_all, 128 },
}

-- wrk measures a request when its response arrives, so it never notices one that
-- a frozen server leaves unanswered. But its connections are still open when it
-- calls done(), and we can examine them with Linux's system calls.
local ffi = require("ffi")
ffi.cdef([[
    struct tcp_info { char unused[52]; uint32_t silent_ms; }; // tcpi_last_data_recv
    struct pollfd { int fd; short events, revents; };
    int getsockopt(int fd, int level, int name, void *value, uint32_t *size);
    int shutdown(int fd, int how);
    int poll(struct pollfd *fds, unsigned long count, int timeout_ms);
    ssize_t read(int fd, void *data, size_t size);
]])
local IPPROTO_TCP, TCP_INFO, SHUT_WR, POLLIN = 6, 11, 1, 1

-- Return a table that has, for each connection, the time since it last got data.
local function list_silences()
    local silences = {}

    for name in io.popen("ls /proc/$PPID/fd"):lines() do
        local fd, info = tonumber(name), ffi.new("struct tcp_info")
        local size = ffi.new("uint32_t[1]", ffi.sizeof(info))
        local is_tcp = ffi.C.getsockopt(fd, IPPROTO_TCP, TCP_INFO, info, size) == 0
        if is_tcp then silences[fd] = info.silent_ms end
    end
    return silences
end

-- Read until the server closes the connection, and return true. Return false if
-- the server is silent for timeout_ms instead.
local function read_to_end(fd, timeout_ms)
    local input, data = ffi.new("struct pollfd", fd, POLLIN), ffi.new("char[65536]")

    while ffi.C.poll(input, 1, timeout_ms) == 1 do
        if ffi.C.read(fd, data, ffi.sizeof(data)) <= 0 then return true end
    end
    return false
end

-- Close our half of each connection. A server that works then finishes its
-- response, and closes its half. Fail if a silence reaches limit_ms before that.
local function check_connections(limit_ms)
    local silences = list_silences()

    for fd in pairs(silences) do ffi.C.shutdown(fd, SHUT_WR) end
    for fd, silent_ms in pairs(silences) do
        if silent_ms >= limit_ms or not read_to_end(fd, limit_ms - silent_ms) then
            fail(("a server has not responded for %.1f s, so the figures are invalid")
                :format(math.max(silent_ms, limit_ms) / 1000))
        end
    end
end

-- wrk calls setup() and done() in one Lua state, and init() in each thread's.
local threads = {}

function setup(thread)
    thread:set("thread_index", #threads)
    table.insert(threads, thread)
end

function init(args)
    local url = args[4 + thread_index % (#args - 3)]
    wrk.thread.addr = wrk.lookup(url:match("^http://(.*):(%d+)$"))[1]

    mode_name, key_count, value_bytes = args[1], tonumber(args[2]), tonumber(args[3])
    padding = string.rep("v", value_bytes - #path_of(1))
    etcd_value = base64_of_length(value_bytes)
    math.randomseed(100 * os.time() + thread_index)
    local send, make_request, batch_size = unpack(MODES[mode_name])
    send(make_request, batch_size)
end

-- When hundreds of clients read a large value, most responses are still under way
-- at the end of a short run. So the rate of large values comes from the bytes that
-- have arrived, of which the headers are less than 0.5%.
local function print_hot_figures(summary, latency)
    local value_bytes, errors = threads[1]:get("value_bytes"), 0
    local values = summary.requests - summary.errors.status

    local is_read = threads[1]:get("mode_name") == "hot"
    if is_read and value_bytes >= 65536 then values = summary.bytes / value_bytes end
    if summary.bytes == 0 then fail("no response came") end
    for _, count in pairs(summary.errors) do errors = errors + count end
    print("errors: " .. errors)
    print("rate: " .. values / summary.duration * 1e6)
    print("median in ms: " .. latency:percentile(50) / 1000)
end

function done(summary, latency)
    local mode, requests = MODES[threads[1]:get("mode_name")], summary.requests
    local has_values = summary.bytes >= requests * #threads[1]:get("padding")

    if mode.counts_errors then return print_hot_figures(summary, latency) end
    for kind, count in pairs(summary.errors) do
        if count > 0 then fail(kind .. " errors: " .. count) end
    end
    if mode[1] == once_each then fail("not all keys were written in time") end
    if requests == 0 then fail("no response came") end
    if mode.reads_values and not has_values then fail("values are missing") end

    -- Large values may take long anyway, so the limit grows with the latency.
    check_connections(3000 + latency.max / 1000)

    print("requests: " .. requests)
    print("rate: " .. requests / summary.duration * 1e6)
    print("median in ms: " .. latency:percentile(50) / 1000)
    print("99th percentile in ms: " .. latency:percentile(99) / 1000)
    print("maximum in ms: " .. latency.max / 1000)
end
