# Read "KEY BYTES" lines, and print a job that fetches each key that may describe a tree or a
# large file: a list, a claim, or the list or the checksum of 6.1 and 6.2.

function want(key, bytes) { print "GET", key, bytes, "candidate-" ++count }

# The list of a place sorts before its claims, and makes those needless.
$1 ~ "./$" { want($1, $2); has_list[parent($1)] }
$1 ~ ".//(tree|file)-[-0-9a-f]+$" && !(owner_of($1) in has_list) { want($1, $2) }
$1 ~ "./checksum$" && $2 >= 69 && $2 <= 73 { want($1, $2) }

# Many stores have a key *.sha256 for each artifact. It matters only if keys lie below its place.
$1 ~ ".[.]sha256$" && $2 >= 70 { old_lists[substr($1, 1, length($1) - 7)] = $2; has_old_lists = 1 }

END {
    while (has_old_lists && (getline <FILENAME) > 0)
        for (place = parent($1); place != ""; place = parent(place))
            if (place in old_lists) {
                want(place ".sha256", old_lists[place])
                delete old_lists[place]
            }
}
