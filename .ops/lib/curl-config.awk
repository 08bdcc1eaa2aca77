# Turn the jobs of requests.sh into a configuration for curl.
#
# Transfers with the same method and type form a group, which needs all OPTIONS again. Each
# transfer prints its exit code, its status, the bytes that it has received, and its URL. A
# final dot shows that a full disk has not cut the URL short.

function quoted(text) {
    gsub(/[\\"]/, "\\\\&", text)
    gsub(/\n/, "\\n", text)
    gsub(/\r/, "\\r", text)
    return "\"" text "\""
}

{ type = $5 (NF > 5 ? " " $6 : "") }

$1 " " type != group {
    group = $1 " " type
    if (NR > 1) print "next"
    print ENVIRON["OPTIONS"]
    print "write-out = \"\\n%{exitcode} %{http_code} %{size_download} %{url} .\\n\""
    if ($1 == "HEAD") print "head"
    if ($1 == "DELETE") print "request = DELETE"
    if ($1 == "PUT") print "header = " quoted("Content-Type:" type)
}

{ print "url = " quoted(ENVIRON["ORIGIN"] "/" $2) }
$1 == "PUT" { print "upload-file = " quoted(decode($4)) }
$1 == "GET" || $1 == "HEAD" { print "output = " quoted(decode($4)) }
