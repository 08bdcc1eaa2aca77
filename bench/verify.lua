-- The wrk script that checks every response while a cluster grows.
--
-- Usage: wrk -tN -cN -s bench/verify.lua URL -- KEYS VALUE_BYTES PORT...
--
-- Each thread needs exactly one connection and one PORT. It repeats three
-- steps: it reads a key that load.lua has filled, writes a new key, and reads
-- the new key back. A 503 or 504 counts as an error. Any other unexpected
-- status or body counts as a wrong response.
--
-- The script prints the line that result.lua describes, and "wrong COUNT".

local print_result = dofile("bench/result.lua")

local HOST = "127.0.0.1"
local DELAY_MS = 5

local key_count, filled_value
local written_count = 0
local step -- The current request and the response that it must get.

local function read_filled_key()
    local path = string.format("/key-%08d", math.random(0, key_count - 1))
    return { method = "GET", path = path, status = 200, body = filled_value }
end

local function write_new_key()
    written_count = written_count + 1
    local path = "/new-" .. thread_index .. "-" .. written_count
    return { method = "PUT", path = path, value = path, status = 201, body = "" }
end

local function read_back(write)
    return { method = "GET", path = write.path, status = 200, body = write.value }
end

local function next_step(has_succeeded)
    if step.method == "PUT" and has_succeeded then
        return read_back(step)
    end
    if step.body == filled_value then
        return write_new_key()
    end
    return read_filled_key()
end

-- wrk calls the global functions below.

local threads = {}

function setup(thread)
    thread:set("thread_index", #threads)
    table.insert(threads, thread)
end

function init(args)
    key_count = tonumber(args[1])
    filled_value = string.rep("v", tonumber(args[2]))
    wrk.thread.addr = wrk.lookup(HOST, args[3 + thread_index])[1]
    math.randomseed(os.time() + thread_index)
    wrong_count = 0
    step = read_filled_key()
end

function delay()
    return DELAY_MS
end

function request()
    return wrk.format(step.method, step.path, nil, step.value)
end

function response(status, _, body)
    local has_failed = status == 503 or status == 504
    local is_right = status == step.status and body == step.body

    if not has_failed and not is_right then
        wrong_count = wrong_count + 1
    end
    step = next_step(is_right)
end

function done(summary, latency)
    local total = 0
    for _, thread in ipairs(threads) do
        total = total + thread:get("wrong_count")
    end
    print_result(summary, latency)
    print("wrong " .. total)
end
