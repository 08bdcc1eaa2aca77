# Choose records from an export, by their keys. awk cannot copy arbitrary bytes, but curl can copy
# ranges of a file. So we write configurations for curl, and print their names.
#
# The first file has the keys. The second has "OFFSET:CHECKSUM SIZE VERSION EXPIRY KEY" for each line
# of the export that looks like the start of a record. The next record begins SIZE bytes later, so
# a line within a value cannot pass for one. The export is open as descriptor 4.
#
# We also write the last line of the smaller export into the file `last-line`, and "KEY EXPIRY" for
# each of its records into the file `expiries`.

BEGIN {
    RANGES_PER_CURL = 2000
    printf "" >"expiries"

    # The first range has the first line.
    range_begin = 0
    range_end = next_offset = length("estoraje export 1\n")
}

function write_range() {
    if (ranges++ % RANGES_PER_CURL == 0) {
        if (config != "") close(config)
        print config = "ranges-" ranges
    } else {
        print "next" >config
    }
    print "url = file:///dev/fd/4\nrange = " range_begin "-" (range_end - 1) >config
}

FILENAME == ARGV[1] { is_wanted[$1]; next }

{ split($1, start, ":") }
start[1] != next_offset { next }

!($2 in sizes) { sizes[$2] = hex_value($2) }
{ next_offset += sizes[$2] }

canonical($5) in is_wanted {
    if (start[1] != range_end) {
        write_range()
        range_begin = start[1]
    }
    range_end = next_offset
    count++
    sum = (sum + hex_value(start[2])) % 4294967296
    print canonical($5), hex_value($4) >"expiries"
}

END {
    write_range()
    printf "end of the export: %s keys, sum %04x%04x\n", count + 0, int(sum / 65536), sum % 65536 >"last-line"
}
