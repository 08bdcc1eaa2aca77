# shellcheck shell=bash disable=SC2016,SC2154 # awk expands the quoted variables, and the command sets $origin.
# What the puts of files and of trees share. Each writes its list into the file `list`.

TYPES=/etc/mime.types

# add_types JOBS: Print those uploads with the types of their keys. Text gets the charset UTF-8
# if it is valid as that. Other text gets none, so that a page can name its own.
add_types() {
    local tail=$'[\x80-\xbf]' character
    character=$'[^\x80-\xff]|[\xc2-\xdf]'$tail$'|(\xe0[\xa0-\xbf]|[\xe1-\xec\xee\xef]'$tail$'|\xed[\x80-\x9f])'$tail
    character+=$'|(\xf0[\x90-\xbf]|[\xf1-\xf3]'$tail$'|\xf4[\x80-\x8f])'$tail$tail

    run_awk 'BEGIN {
            types["log"] = "text/plain"
            while ((getline <"'$TYPES'") > 0)
                for (i = /^#/ ? 0 : NF; i > 1; i--)
                    if (!($i in types)) types[$i] = $1
        }
        { print $0, match($2, "[.][^./]*$") ? types[tolower(substr($2, RSTART + 1))] : "" }' "$1" >typed

    # grep prints how many lines of each file are invalid. It exits with 1 if none is.
    run_awk '$5 ~ "^text/" { print $4 }' typed | decode |
        xargs -0 -r "$BASH" -c 'grep -achvxE -e "$0" -- "$@" || [ $? = 1 ]' "($character)*" >invalid-lines
    run_awk '$5 ~ "^text/" {
            if ((getline count <"invalid-lines") <= 0) die("grep has failed")
            if (count == 0) $5 = $5 "; charset=utf-8"
        }
        { print }' typed
}

# store_claim KEY FILE
store_claim() { request "$1" reply --upload-file "$2" --header 'Content-Type: text/plain'; }

# store_list PLACE LAYOUTS: Store the file `list`. LAYOUTS is what `inspect` has just seen.
#
# A write without an answer may have been applied, and another put may have replaced the list
# since. Repeating the write would then bring back a version whose pieces that put has freed.
store_list() {
    local url=$origin/$1/ since=$SECONDS tries result id layouts
    id=$(id_of list)
    for ((tries = 1; ; tries++)); do
        # To a URL with a final slash, --upload-file would append the file's name.
        result=$(attempt "$url" reply -X PUT --data-binary @list --header 'Content-Type: text/plain')
        if [[ $result == '0 200 '* ]]; then return; fi
        pause_or_fail "$tries" "$since" "$url" reply "$result"
        layouts=$(inspect "$1")
        if [[ $layouts == *" $id"* ]]; then return; fi
        if [[ $layouts != "$2" ]]; then fail "another writer has changed $(show "$1") meanwhile"; fi
    done
}

# check_stored PLACE KEYS: Fail unless each key that `list` names is among those "KEY BYTES" lines.
# An rm that was killed halfway has deleted some of our keys, but not our claim.
check_stored() {
    run_awk 'FILENAME != "list" { sizes[$1] = $2; next }
        { add_keys(place, needed) }
        END {
            for (key in needed)
                if (!(key in sizes) || sizes[key] != needed[key])
                    die("the key " key " has changed meanwhile; run this again")
        }' place="$1" "$2" list
}
