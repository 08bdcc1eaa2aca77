# shellcheck shell=sh
# How all three commands check a URL, call curl, and explain a failed request.
# estoraje-backup reads this file too, so it needs only sh.

# misuse MESSAGE: Refuse the command line.
misuse() {
    printf '%s\n' "$1 (see ${0##*/} -help)" >&2
    exit 2
}

# check_argument WORD: Refuse a word that the caller has not taken as an option, but
# that looks like one. An option of curl may have a password in it, so we cut that off.
check_argument() {
    case $1 in
    -*) misuse "unknown option ${1%%[:=]*}" ;;
    '') misuse 'an argument is empty' ;;
    esac
}

# check_not_url PATH MESSAGE: Refuse a URL in the place of a path, before any other
# message can show its password.
check_not_url() {
    case $1 in
    *://* | *:*@*) [ -e "$1" ] || misuse "$2" ;;
    esac
}

# with_scheme URL
with_scheme() {
    case $1 in
    http://* | https://*) printf '%s\n' "$1" ;;
    *) printf '%s\n' "http://$1" ;;
    esac
}

# origin_of URL: Print its scheme, any user and password, its host and its port.
origin_of() {
    set -- "$(with_scheme "$1")"
    set -- "${1%%://*}" "${1#*://}"
    printf '%s\n' "$1://${2%%/*}"
}

# show_url URL: Print it without any user and password.
show_url() {
    set -- "$(with_scheme "$1")" "$(origin_of "$1")"
    case $2 in
    *@*) printf '%s\n' "${1%%://*}://${2##*@}${1#"$2"}" ;;
    *) printf '%s\n' "$1" ;;
    esac
}

# check_url URL: Refuse a URL that curl would misread, or whose password could leak.
check_url() {
    case $1 in
    *[?#]* | *[[:space:]]*) misuse 'write a ?, a # or a space in a URL as %3F, %23 or %20' ;;
    http://* | https://*) ;;
    *:/*) misuse 'the scheme of a URL must be http:// or https://' ;;
    esac
    set -- "$1" "$(origin_of "$1")"

    # In me:se/cret@host, curl would take me:se for the host, and might print it.
    case ${1#*://} in
    */*@*)
        case ${2##*]} in
        *@* | *://*:*[!0-9]* | :*[!0-9]*) misuse 'write a / in a password as %2F, and an @ in a key as %40' ;;
        esac
        ;;
    esac
    case $1:$2 in
    *:// | *@) misuse 'the URL has no host' ;;
    http://* | https://*) ;;
    *:http://*@*) misuse 'a URL with a password must begin with https://, or with http:// to send it in clear text' ;;
    esac
}

# check_store_url URL: The same, for the URL of a whole store.
check_store_url() {
    case $1 in
    *[?#]*) misuse 'the URL of a store cannot have ? or #; estoraje-restore can use -prefix' ;;
    esac
    case ${1#*://} in
    */*@*) misuse 'write a / in a password as %2F' ;;
    esac
    check_url "$1"
}

# curl_options URL: Print the options of each request, as a configuration for curl.
# A node answers or gives up within a minute, so 70 silent seconds mean that it is frozen.
curl_options() {
    printf '%s\n' globoff path-as-is 'noproxy = "*"' 'connect-timeout = 5' 'speed-time = 70'

    # Over HTTP, the password would travel in clear text.
    case $1 in
    https://*) echo netrc-optional ;;
    esac
}

# exec_curl URL [OPTION...]: Replace this subshell by curl, which ignores .curlrc.
exec_curl() {
    curl_url=$(with_scheme "$1")
    shift
    exec curl -q --config - "$@" --url "$curl_url" <<END
$(curl_options "$curl_url")
END
}

# speaks_https URL: Return true if the port of an http:// URL answers over HTTPS.
# We send no password and ignore the response, so any certificate will do.
speaks_https() (
    case $1 in https://*) exit 1 ;; esac
    address=$(show_url "$(origin_of "$1")")
    curl -q --silent --globoff --noproxy '*' --insecure --max-time 5 --output /dev/null "https${address#http}/_health"
)

# explain URL BODY RESULT: Print in one line why a request has failed. BODY is the file
# with its response. RESULT has curl's exit code, the status and curl's own message.
explain() (
    read -r code status message <<END
$3
END
    case $code:$status:$1 in
    *:401:https://*) message='401, so put a password for this host into ~/.netrc' ;;
    *:401:*) message='401, and ~/.netrc is used only with HTTPS' ;;
    0:[1-5]??:* | 22:[1-5]??:*)
        # A node gives its reason in one line. The page of a proxy would not help.
        message=$status$(head -c 500 "$2" | head -n 1 | tr -cd ' -~' | sed 's/^<.*//; s,^HTTP/[0-9. ]*,,; s/^./ &/')
        ;;
    52:000:* | 56:000:*)
        if speaks_https "$1"; then message="$message; a secured cluster needs https://"; fi
        ;;
    127:*) message='curl is missing; install it' ;;
    60:*) message="$message; name the cluster's certificate in CURL_CA_BUNDLE" ;;
    esac
    printf '%s\n' "${message:-curl has exited with $code}"
)
