/* client.c - one node that runs alone, as its users see it

   First a table of raw requests: what is a request, where does it end, and
   what is it answered.  Each row is sent to a real server as a whole, byte by
   byte, and in two pieces, cut at every point: the answers must be those of
   the table every time.  Then what no table can say: flags and exit codes,
   limits, lists, what the node tells about itself, stopping. */

#include "../lib/harness.h"

enum {
    ROW_MAX = 20000,  /* bytes of a row, all written out */
    SIDE_BY_SIDE = 64 /* rows that are sent at the same time */
};

#define COUNT(table) (sizeof(table) / sizeof(table)[0])

/* ---- The rows -------------------------------------------------------- */

/* The requests: KEYNO stands for a key that no other connection uses, {9*x}
   for xxxxxxxxx, {nul} for a NUL.

   The answers: the status of each, with = and the body where one is given
   (\r, \n and blanks as \r, \n and \_), an h before those to HEAD, none for
   100; and how the connection was after them:
     open    the next request was answered
     close   the last answer said that it would be closed
     eof     the request was not all there when it ended
   After a refusal (400 and above, but for a key's 404, 412 and 416) the server
   may always close, if it says so; then what comes behind it is not answered.
   Behind a | there is another row of answers that would do as well: what
   hardly anybody sends may be refused, but never be misunderstood.

   The field: one that an answer must have, "Name: how its value begins", or
   that none may have, "!Name". */
struct row {
    const char *text, *answers, *field;
};

#define END       "\r\n"
#define H1        " HTTP/1.1\r\nHost: h\r\n"
#define GET       "GET /KEYNO" H1
#define PUT       "PUT /KEYNO" H1
#define HEAD      "HEAD /KEYNO" H1
#define DELETE    "DELETE /KEYNO" H1
#define BACK      GET END /* what was stored */
#define LENGTH(n) "Content-Length: " n "\r\n"
#define BODY1     LENGTH("1") END "1"
#define PUT1      PUT BODY1
#define PUT10     PUT LENGTH("10") END "0123456789"
#define TYPE      "Content-Type: "
#define CHUNKED   PUT "Transfer-Encoding: chunked\r\n" END
#define ONE       "1\r\n1\r\n"
#define LAST      "0\r\n" END
#define RANGE     GET "Range: bytes="
#define OTHER     "\"0000000000000001\"\r\n" /* the ETag of no record */
#define ALLOW     "Allow: GET, HEAD, PUT, POST, DELETE"
#define LIST      "GET /?list"

static const struct row rows[] = {
    /* Values and keys. */
    {BACK, "404= open", "Content-Length: 0"},
    {HEAD END, "h404 open", 0},
    {PUT1 PUT1 BACK, "201 204 200=1 open", "ETag: \""},
    {PUT1 BACK, "201 200=1 open", "Accept-Ranges: bytes"},
    {"POST /KEYNO" H1 BODY1 "POST /KEYNO" H1 BODY1 BACK, "201 204 200=1 open",
     0},
    {PUT END BACK, "201 200= open", "Content-Length: 0"},
    {PUT LENGTH("0") END BACK, "201 200= open", 0},
    {PUT10 HEAD END, "201 h200 open", "Content-Length: 10"},
    {PUT1 DELETE END DELETE END BACK, "201 204 404= 404= open", 0},
    {"PUT /KEYNO/a//b/" H1 BODY1 BACK "GET /KEYNO/a//b/" H1 END,
     "201 404 200=1 open", 0},
    {"PUT /KEYNO/x/../y" H1 BODY1 "GET /KEYNO/y" H1 END
     "GET /KEYNO/x/../y" H1 END,
     "201 404 200=1 open", 0},
    {"PUT /KEYNO%2f%4A%4b" H1 BODY1 "GET /KEYNO/JK" H1 END, "201 200=1 open",
     0},
    {"PUT /KEYNO%2541" H1 BODY1 "GET /KEYNOA" H1 END "GET /KEYNO%2541" H1 END,
     "201 404 200=1 open", 0},
    {"PUT /KEYNO+a" H1 BODY1 "GET /KEYNO%20a" H1 END "GET /KEYNO%2Ba" H1 END,
     "201 404 200=1 open", 0},
    {"PUT /KEYNO%00%0d%0A%ff" H1 BODY1 "GET /KEYNO%00%0d%0a%FF" H1 END BACK,
     "201 200=1 404 open", 0},
    {"PUT /%5FKEYNO" H1 BODY1 "GET /%5fKEYNO" H1 END "GET /_KEYNO" H1 END,
     "201 200=1 404 open", 0},
    {"PUT /KEYNO_a|b{c}" H1 BODY1 "GET /KEYNO_a%7Cb%7bc%7d" H1 END,
     "201 200=1 open|400 close", 0},
    {"GET /KEYNO\xc3\xa9" H1 END, "404 open|400 close", 0},
    {"GET /KEYNO%" H1 END, "400 open", 0},
    {"GET /KEYNO%4" H1 END, "400 open", 0},
    {"GET /KEYNO%4g" H1 END, "400 open", 0},
    {"PUT /KEYNO%+4" H1 BODY1, "400 open", 0},
    {"GET /KEYNO%3Fa=b" H1 END, "404 open", 0},
    {"GET /KEYNO?a=b" H1 END, "400 open", 0},
    {"PUT /KEYNO?a" H1 BODY1 BACK, "400 404 open", 0},
    {"DELETE /KEYNO?a" H1 END, "400 open", 0},
    {"GET /KEYNO?list" H1 END, "400 open", 0},
    {PUT1 "GET /KEYNO?stale" H1 END, "201 200=1 open", 0},
    {"PUT /KEYNO{1019*k}" H1 BODY1 "GET /KEYNO{1018*k}%6b" H1 END,
     "201 200=1 open", 0},
    {"PUT /KEYNO{1020*k}" H1 BODY1, "400 open", 0},

    /* The type of a value, up to 127 bytes. */
    {PUT TYPE "text/plain; charset=utf-8\r\n" BODY1 HEAD END, "201 h200 open",
     TYPE "text/plain; charset=utf-8"},
    {PUT TYPE "a/b\r\n" BODY1 PUT1 HEAD END, "201 204 h200 open",
     TYPE "application/octet-stream"},
    {PUT TYPE "application/x-www-form-urlencoded\r\n" BODY1 HEAD END,
     "201 h200 open", TYPE "application/octet-stream"},
    {PUT TYPE "x/{125*y}\r\n" BODY1 BACK, "201 200=1 open", TYPE "x/yyy"},
    {PUT TYPE "x/{126*y}\r\n" BODY1 BACK, "400 404 open", 0},

    /* Conditions; those with the ETag of a record are in a test below. */
    {PUT "If-None-Match: *\r\n" BODY1 PUT "If-None-Match: *\r\n" BODY1 BACK,
     "201 412 200=1 open", 0},
    {PUT "If-Match: *\r\n" BODY1 PUT1 PUT "If-Match: *\r\n" BODY1,
     "412 201 204 open", 0},
    {PUT1 PUT "If-Match: " OTHER LENGTH("1") END "2" BACK, "201 412 200=1 open",
     0},
    {PUT1 PUT "If-None-Match: " OTHER LENGTH("1") END "2" BACK,
     "201 204 200=2 open", 0},
    {PUT1 DELETE "If-Match: " OTHER END DELETE "If-None-Match: *\r\n" END BACK,
     "201 412 412 200=1 open", 0},
    {DELETE "If-Match: *\r\n" END PUT1 DELETE "If-Match: *\r\n" END,
     "412 201 204 open", 0},
    {PUT1 GET "If-Match: " OTHER END GET "If-Match: *\r\n" END,
     "201 412 200=1 open", 0},
    {PUT1 GET "If-None-Match: *\r\n" END GET "If-None-Match: " OTHER END,
     "201 304 200=1 open", 0},
    {PUT1 HEAD "If-None-Match: *\r\n" END, "201 h304 open", "ETag: \""},
    {GET "If-None-Match: *\r\n" END, "404 open", 0},
    {PUT "If-Match: abc\r\n" BODY1 BACK, "400 404 open", 0},

    /* Ranges: one that has a part of the value, or none; all else is the whole
       (RFC 9110, 14.2). */
    {PUT10 RANGE "0-0\r\n" END, "201 206=0 open",
     "Content-Range: bytes 0-0/10"},
    {PUT10 RANGE "2-5\r\n" END, "201 206=2345 open",
     "Content-Range: bytes 2-5/10"},
    {PUT10 RANGE "7-\r\n" END RANGE "9-10\r\n" END, "201 206=789 206=9 open",
     "Content-Length: 3"},
    {PUT10 RANGE "-3\r\n" END RANGE "-11\r\n" END,
     "201 206=789 206=0123456789 open", "Content-Range: bytes 7-9/10"},
    {PUT10 RANGE "10-\r\n" END, "201 416 open", "Content-Range: bytes */10"},
    {PUT10 RANGE "10-20\r\n" END RANGE "-0\r\n" END, "201 416 416 open", 0},
    {PUT10 RANGE "18446744073709551616-\r\n" END RANGE
                 "1-18446744073709551616\r\n" END,
     "201 416 206=123456789 open", 0},
    {PUT END RANGE "0-\r\n" END, "201 416 open", "Content-Range: bytes */0"},
    {PUT10 RANGE "0-1,3-4\r\n" END, "201 200=0123456789 open",
     "!Content-Range"},
    {PUT10 RANGE "5-4\r\n" END RANGE "-\r\n" END, "201 200 200 open",
     "!Content-Range"},
    {PUT10 RANGE "+1-2\r\n" END RANGE "1\r\n" END, "201 200 200 open", 0},
    {PUT10 HEAD "Range: bytes=0-1\r\n" END, "201 h200 open",
     "Content-Length: 10"},
    {PUT10 RANGE "0-1\r\nIf-None-Match: *\r\n" END, "201 304 open", 0},
    {PUT10 RANGE "0-1\r\nIf-Range: " OTHER END, "201 200=0123456789 open", 0},
    {RANGE "0-1\r\n" END, "404 open", 0},
    {PUT10 PUT "Content-Range: bytes 1-1/10\r\n" BODY1 BACK,
     "201 400 200=0123456789 open", 0},

    /* Methods, and the paths of the system. */
    {"get /KEYNO" H1 END, "501 open", 0},
    {"BREW /KEYNO" H1 END, "501 open", 0},
    {"PATCH /KEYNO" H1 BODY1, "405 open", ALLOW},
    {"OPTIONS /KEYNO" H1 END, "405 open", ALLOW},
    {"TRACE /KEYNO" H1 "Cookie: a\r\n" END, "405 open", "!Cookie"},
    {"GET /_KEYNO" H1 END, "404 open", TYPE "text/plain"},
    {"PUT /_KEYNO" H1 BODY1, "403 open", 0},
    {"POST /_health" H1 BODY1, "403 open", 0},
    {"DELETE /_health" H1 END, "403 open", 0},
    {"GET /_health" H1 END "HEAD /_health" H1 END, "200 h200 open", 0},
    {"OPTIONS /_health" H1 END, "405 open", "Allow: GET, HEAD"},
    {"GET /_health?a" H1 END, "400 open", 0},
    {"GET /?a" H1 END, "400 open", 0},
    {"PUT /" H1 BODY1, "405 open", "Allow: GET, HEAD"},
    {"DELETE /_nodes/delete/KEYNO" H1 END, "404 open", 0},
    {"DELETE /_nodes/delete/node1" H1 END, "409 open", 0},
    {"GET /_nodes/%zz" H1 END, "400 open", 0},
    {LIST "&limit=0" H1 END LIST "&limit=10001" H1 END, "400 400 open", 0},
    {LIST "&limit=1x" H1 END LIST "&limit=" H1 END, "400 400 open", 0},
    {LIST "&limit=18446744073709551617" H1 END, "400 open", 0},
    {LIST "&cursor=!" H1 END LIST "&prefix=%z" H1 END, "400 400 open", 0},
    {LIST "&a=b" H1 END, "400 open", 0},
    {LIST "&prefix=KEYNO&limit=10000" H1 END, "200= open", TYPE "text/plain"},

    /* Versions, and lines and forms that are rare (RFC 9112, 2 and 3). */
    {"GET /KEYNO HTTP/1.0\r\n" END, "404 close", 0},
    {"GET /KEYNO HTTP/2.0\r\nHost: h\r\n" END, "505 close|400 close", 0},
    {END BACK, "404 open", 0},
    {PUT1 END BACK, "201 200=1 open", 0},
    {PUT1 "GET http://h:80/KEYNO" H1 END, "201 200=1 open|201 400 close", 0},
    {"OPTIONS *" H1 END, "405 open|400 close", 0},
    {"GET /{8000*k}" H1 END, "400 open", 0},
    {"GET /{9000*k}" H1 END, "414 close", 0},
    {"GET /{9000*k}", "414 close", 0},

    /* Fields (RFC 9112, 5; RFC 9110, 5). */
    {"PUT /KEYNO HTTP/1.1\r\nHOST: h\r\ncontent-LENGTH: 1\r\n" END "1" BACK,
     "201 200=1 open", 0},
    {PUT "Content-Length:1\r\n" END "1" BACK, "201 200=1 open", 0},
    {PUT "Content-Length: \t 1\t \r\n" END "1" BACK, "201 200=1 open", 0},
    {GET "X:\r\nX: a:b\tc \xff\r\n" END, "404 open", 0},
    {"GET /KEYNO HTTP/1.1\r\nHost: [2001:db8::1]:80\r\n" END, "404 open", 0},
    {GET "X: {15000*x}\r\n" END, "404 open", 0},
    {GET "X: {17000*x}\r\n" END, "431 close", 0},
    {GET "{17000*x}", "431 close", 0},

    /* A body of a length (RFC 9112, 6). */
    {PUT LENGTH("5") END "ab\r\n\r" BACK, "201 200=ab\\r\\n\\r open", 0},
    {PUT LENGTH("18") END "GET /a HTTP/1.1\r\n\r" BACK,
     "201 200=GET\\_/a\\_HTTP/1.1\\r\\n\\r open", 0},
    {PUT LENGTH("1000") END "12", "eof", 0},
    {PUT LENGTH("1048577") END "12", "413 close", 0},
    {PUT LENGTH("4294967297") END "1", "413 close", 0},
    {PUT LENGTH("18446744073709551617") END "1", "413 close|400 close", 0},
    {GET LENGTH("3") END "abc" BACK, "404 404 open", 0},
    {DELETE LENGTH("3") END "abc" BACK, "404 404 open", 0},
    {"POST /_health" H1 LENGTH("3") END "abc" BACK, "403 404 open", 0},
    {"BREW /KEYNO" H1 LENGTH("3") END "abc" BACK, "501 404 open|501 close", 0},

    /* Chunks and trailers (RFC 9112, 7.1). */
    {CHUNKED ONE "2\r\n23\r\n" LAST BACK, "201 200=123 open", 0},
    {PUT "transfer-encoding: CHUNKED\r\n" END ONE LAST BACK, "201 200=1 open",
     0},
    {CHUNKED LAST BACK, "201 200= open", 0},
    {CHUNKED "a\r\n0123456789\r\nA\r\n0123456789\r\n" LAST BACK,
     "201 200=01234567890123456789 open", 0},
    {CHUNKED "4\r\n\r\n0\r\r\n" LAST BACK, "201 200=\\r\\n0\\r open", 0},
    {CHUNKED "1;a=b;c=\"d\"\r\n1\r\n" LAST BACK, "201 200=1 open|400 close", 0},
    {CHUNKED "1;{17000*x}", "400 close|431 close", 0},
    {CHUNKED ONE "0\r\nX: y\r\nContent-Length: 5\r\n" END BACK,
     "201 200=1 open", 0},
    {CHUNKED "10000000000000001\r\n1\r\n" LAST, "413 close", 0},
    {CHUNKED "1\r\n1\r\nffffffffffffffff\r\n" LAST, "413 close", 0},
    {CHUNKED ONE "100\r\n", "eof", 0},
    {PUT "Transfer-Encoding: gzip, chunked\r\n" END ONE LAST,
     "501 close|400 close", 0},
    {PUT "Transfer-Encoding: chunked, chunked\r\n" END ONE LAST,
     "501 close|400 close", 0},
    {PUT "Content-Encoding: gzip\r\n" LENGTH("2") END "\x1f\x8b" BACK,
     "415 404 open", 0},

    /* Expect (RFC 9110, 10.1.1). */
    {PUT "Expect: 100-continue\r\n" BODY1 BACK, "201 200=1 open", 0},
    {PUT
     "Expect: 100-continue\r\nTransfer-Encoding: chunked\r\n" END ONE LAST BACK,
     "201 200=1 open", 0},
    {PUT "Expect: 100-continue\r\n" LENGTH("1048577") END, "413 close", 0},
    {"POST /_health" H1 "Expect: 100-continue\r\n" LENGTH("1") END, "403 close",
     0},
    {"PUT /KEYNO HTTP/1.0\r\nExpect: 100-continue\r\n" BODY1, "201 close", 0},

    /* The connection (RFC 9112, 9). */
    {GET "Connection: close\r\n" END BACK, "404 close", 0},
    {GET "connection: x, CLOSE ,y\r\n" END BACK, "404 close", 0},
    {PUT "Connection: close\r\n" BODY1 BACK, "201 close", 0},
    {GET "Connection: keep-alive\r\n" END BACK, "404 404 open", 0},
    {"GET /KEYNO HTTP/1.0\r\nConnection: Keep-Alive\r\n" END BACK,
     "404 404 open", "Connection: keep-alive"},
    {GET "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\n"
         "HTTP2-Settings: AAMAAABkAARAAAAAAAIAAAAA\r\n" END BACK,
     "404 404 open", "!Upgrade"},
    {BACK HEAD END PUT1 BACK DELETE END BACK, "404 h404 201 200=1 204 404 open",
     0},
    {CHUNKED ONE LAST PUT LENGTH("1") END "2" BACK CHUNKED LAST BACK,
     "201 204 200=2 204 200= open", 0},
    {PUT1 BACK "GET" END BACK, "201 200=1 400 close", 0},
    {HEAD "X : y\r\n" END, "h400 close", 0},
};

/* What is no request, or one that two servers could understand differently:
   all of it is answered 400 (or 501, if it is an encoding), and nothing behind
   it is read. */
static const char *const refused[] = {
    /* the request line */
    "garbage\r\n" END,
    "\x16\x03\x01\x02\x01\xfe\x03\x03\r\n" END,
    "G(T /KEYNO" H1 END,
    "GET: /KEYNO" H1 END,
    " /KEYNO" H1 END,
    "GET" H1 END,
    "GET  HTTP/1.1\r\nHost: h\r\n" END,
    "GET  /KEYNO" H1 END,
    "GET /KEYNO " H1 END,
    "GET\t/KEYNO" H1 END,
    "GET /KEYNO\tHTTP/1.1\r\nHost: h\r\n" END,
    "GET /KE YNO" H1 END,
    " " BACK,
    "\n" BACK,
    "\r" BACK,
    "GET /KEYNO\r\n" END,
    "GET /KEYNO HTTP/1.1 \r\nHost: h\r\n" END,
    "GET /KEYNO http/1.1\r\nHost: h\r\n" END,
    "GET /KEYNO HTTP/1\r\nHost: h\r\n" END,
    "GET /KEYNO HTTP/1.10\r\nHost: h\r\n" END,
    "GET /KEYNO\x01" H1 END,
    "GET /KEYNO{nul}" H1 END,
    "GET /KEYNO\x7f" H1 END,
    "GET /KEYNO#a" H1 END,
    "GET KEYNO" H1 END,
    "GET ?list" H1 END,
    /* Host */
    "GET /KEYNO HTTP/1.1\r\n" END,
    GET "Host: h\r\n" END,
    GET "Host: i\r\n" END,
    "GET /KEYNO HTTP/1.1\r\nHost: h i\r\n" END,
    "GET /KEYNO HTTP/1.1\r\nHost: h/\r\n" END,
    "GET /KEYNO HTTP/1.1\r\nHost: u@h\r\n" END,
    /* fields */
    GET "X : a\r\n" END,
    GET "X\t: a\r\n" END,
    PUT "Content-Length : 1\r\n" END "1",
    PUT "Transfer-Encoding : chunked\r\n" END ONE LAST,
    GET ": a\r\n" END,
    GET "X\r\n" END,
    GET "X Y: a\r\n" END,
    GET "X\xe9: a\r\n" END,
    GET "X: a\r\n b\r\n" END,
    GET "X: a\r\n\tb: c\r\n" END,
    PUT "Transfer-Encoding:\r\n chunked\r\n" END ONE LAST,
    "GET /KEYNO HTTP/1.1\r\n Host: h\r\n" END,
    "GET /KEYNO HTTP/1.1\r\n \r\nHost: h\r\n" END,
    GET "X: a\rb\r\n" END,
    GET "X: a\r\r\n" END,
    GET "X\r: a\r\n" END,
    GET "X: a\n" END,
    GET "\n",
    GET "\r\r\n",
    "GET /KEYNO HTTP/1.1\nHost: h\r\n" END,
    GET "X: a{nul}b\r\n" END,
    GET "X{nul}: a\r\n" END,
    GET "X: a\x08\r\n" END,
    /* lengths */
    PUT LENGTH("1") LENGTH("1") END "1",
    PUT LENGTH("1") LENGTH("2") END "12",
    PUT LENGTH("1, 1") END "1",
    PUT LENGTH("1,") END "1",
    PUT LENGTH("") END,
    PUT LENGTH("+1") END "1",
    PUT LENGTH("-1") END "1",
    PUT LENGTH("-0") END,
    PUT LENGTH("0x1") END "1",
    PUT LENGTH("1a") END "1",
    PUT LENGTH("1 1") END "1",
    /* codings */
    PUT LENGTH("11") "Transfer-Encoding: chunked\r\n" END ONE LAST,
    PUT "Transfer-Encoding: chunked\r\n" LENGTH("11") END ONE LAST,
    PUT "Transfer-Encoding: gzip\r\n" LENGTH("1") END "1",
    PUT
    "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n" END ONE LAST,
    PUT
    "Transfer-Encoding: gzip\r\nTransfer-Encoding: chunked\r\n" END ONE LAST,
    PUT "Transfer-Encoding: chunked, gzip\r\n" END ONE LAST,
    PUT "Transfer-Encoding: identity\r\n" END ONE LAST,
    PUT "Transfer-Encoding:\r\n" END ONE LAST,
    PUT "Transfer-Encoding: chunkedx\r\n" END ONE LAST,
    PUT "Transfer-Encoding: xchunked\r\n" END ONE LAST,
    PUT "Transfer-Encoding: \x0b"
        "chunked\r\n" END ONE LAST,
    "PUT /KEYNO HTTP/1.0\r\nTransfer-Encoding: chunked\r\n" END ONE LAST,
    /* chunks */
    CHUNKED "1 \r\n1\r\n" LAST,
    CHUNKED " 1\r\n1\r\n" LAST,
    CHUNKED "\r\n1\r\n" LAST,
    CHUNKED ";a\r\n1\r\n" LAST,
    CHUNKED "0x1\r\n1\r\n" LAST,
    CHUNKED "+1\r\n1\r\n" LAST,
    CHUNKED "-1\r\n1\r\n" LAST,
    CHUNKED "1g\r\n1\r\n" LAST,
    CHUNKED "1\n1\r\n" LAST,
    CHUNKED "1\r1\r\n" LAST,
    CHUNKED "1;a\nb\r\n1\r\n" LAST,
    CHUNKED "1\r\n1\n" LAST,
    CHUNKED "1\r\n1" LAST,
    CHUNKED "1\r\n12\r\n" LAST,
    CHUNKED "3\r\n12\r\n" LAST,
    CHUNKED ONE "0\r\n\n",
    CHUNKED ONE "0\r\nX\r\n" END,
    CHUNKED ONE "0\r\nX : y\r\n" END,
    CHUNKED ONE "0\r\nX: y\n" END,
    CHUNKED ONE "0\r\n" BACK,
};

/* ---- Sending them ---------------------------------------------------- */

/* After each row comes this, which shows whether the server and the row agree
   on where the row ended. */
#define SENTINEL "GET /end HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n"

/* The server of most tests, and a connection that looks whether it has read
   what was sent before. */
static struct server *server;
static struct client probe;

/* One time that a row is sent: so many bytes, then more in pieces. */
struct sending {
    struct row row;
    struct client c;
    char *text;
    size_t n, sent, first, piece;
};

/* Writes out a row's bytes, with a key of its own, and the sentinel. */
static size_t row_text(const char *p, char *to) {
    static unsigned last_key;
    size_t n = 0;
    char key[8];

    snprintf(key, sizeof key, "%05u", ++last_key % 100000);
    while (*p != '\0') {
        int used = 0;
        unsigned times;
        char c;

        if (sscanf(p, "{%u*%c}%n", &times, &c, &used) == 2 && used > 0) {
            memset(to + n, c, times);
            n += times;
            p += used;
        } else if (strncmp(p, "{nul}", 5) == 0) {
            to[n++] = '\0';
            p += 5;
        } else if (strncmp(p, "KEYNO", 5) == 0) {
            memcpy(to + n, key, 5);
            n += 5;
            p += 5;
        } else {
            to[n++] = *p++;
        }
        check(n < ROW_MAX, "too long: %s", p);
    }
    memcpy(to + n, SENTINEL, sizeof SENTINEL - 1);
    return n + sizeof SENTINEL - 1;
}

/* Prepares to send the row of a number, rows first, then refused. */
static void sending_begin(struct sending *s, size_t row, size_t first,
                          size_t piece) {
    static char text[ROW_MAX + sizeof SENTINEL];

    memset(s, 0, sizeof *s);
    s->row = row < COUNT(rows) ? rows[row]
                               : (struct row){refused[row - COUNT(rows)],
                                              "400 close|501 close", 0};
    s->n = row_text(s->row.text, text);
    string_assign(&s->text, text, s->n);
    s->first = first < s->n ? first : s->n;
    s->piece = piece > 0 ? piece : s->n / 500 + 1;
    s->c = client_make(server->port);
    check(client_connect(&s->c), "cannot connect");
}

/* The rules of every answer, whatever was asked. */
static void answer_check(const struct sending *s, bool head) {
    const struct client *c = &s->c;
    char text[300] = "";
    bool any = client_header(c, "Content-Length", text, sizeof text);

    check(any == (c->status != 204 && c->status != 304), "%s\nlength in\n%s",
          s->row.text, c->headers);
    check(client_header(c, "Date", text, sizeof text) && strlen(text) == 29,
          "%s\nno date in\n%s", s->row.text, c->headers);
    check(client_header(c, "Allow", text, sizeof text) == (c->status == 405),
          "%s\nAllow in\n%s", s->row.text, c->headers);
    check(c->status < 400 || head || (c->status == 404 && c->body_len == 0) ||
              (client_header(c, "Content-Type", text, sizeof text) &&
               strncmp(text, "text/plain", 10) == 0 &&
               text_is_one_line(c->body)),
          "%s\nno line of text:\n%s\n%s", s->row.text, c->headers, c->body);
}

/* Whether the last answer has the field that the row names. */
static bool answer_has(const struct sending *s) {
    const char *field = s->row.field + (s->row.field[0] == '!');
    const char *value = field + strcspn(field, ":");
    char name[64], text[300];

    snprintf(name, sizeof name, "%.*s", (int)(value - field), field);
    return client_header(&s->c, name, text, sizeof text) &&
           (*value == '\0' || strncmp(text, value + 2, strlen(value + 2)) == 0);
}

/* Adds a body to what is told, with what cannot be seen escaped. */
static void told_body(char *told, size_t room, const struct client *c) {
    size_t n = strlen(told);

    told[n++] = '=';
    for (size_t i = 0; i < c->body_len && n + 3 < room; i++) {
        const char *odd = memchr("\r\n ", c->body[i], 3);

        if (odd != NULL)
            told[n++] = '\\';
        told[n++] = odd != NULL ? "rn_"[strcspn("\r\n ", odd)] : c->body[i];
    }
    told[n] = '\0';
}

/* Tells what was answered as the table has it, where answers is what would
   have been right, and checks each answer.  False: the field is wrong. */
static bool answers_tell(struct sending *s, const char *answers, char *told,
                         size_t room) {
    bool none = s->row.field != NULL && s->row.field[0] == '!', has = false;
    const char *end = "eof";
    int status = 0;

    told[0] = '\0';
    s->c.input_offset = 0;
    while (s->c.input_offset < s->c.input_len) {
        bool head = *answers == 'h';

        check(client_parse_response(&s->c, head) > 0, "%s\nno answer:\n%s",
              s->row.text, s->c.input + s->c.input_offset);
        if (s->c.status == 100 && *answers == '2') /* not before a refusal */
            continue;
        check(strcmp(end, "eof") == 0, "%s\nmore behind the end", s->row.text);
        if (s->c.body != NULL && strcmp(s->c.body, "the end") == 0) {
            end = "open";
            continue;
        }
        answer_check(s, head);
        has = has || (s->row.field != NULL && answer_has(s));
        snprintf(told + strlen(told), room - strlen(told), "%s%d ",
                 head ? "h" : "", s->c.status);
        if (answers[strcspn(answers, "= ")] == '=') {
            told[strlen(told) - 1] = '\0';
            told_body(told, room - 1, &s->c);
            strcat(told, " ");
        }
        answers += strcspn(answers, " ");
        answers += *answers == ' ';
        status = s->c.status;
        if (s->c.will_close)
            end = status >= 400 && status != 412 && status != 416 &&
                          (s->c.body_len > 0 || head)
                      ? answers
                      : "close";
    }
    strcat(told, end);
    return s->row.field == NULL || has != none;
}

/* Reads until the server closes; whether the answers are those of the row. */
static bool sending_good(struct sending *s) {
    static int shown;
    char told[1000], want[200];
    bool good = false, field = false;
    int got;

    while ((got = client_receive(&s->c)) > 0)
        continue;
    check(got == 0 || errno == ECONNRESET, "%s\nno end", s->row.text);
    s->c.input[s->c.input_len] = '\0';
    for (const char *p = s->row.answers; !good && *p != '\0';
         p += strlen(want), p += *p == '|') {
        snprintf(want, sizeof want, "%.*s", (int)strcspn(p, "|"), p);
        field = answers_tell(s, want, told, sizeof told);
        good = strcmp(told, want) == 0;
    }
    if ((!good || !field) && shown++ < 50)
        print_message("in pieces of %zu and %zu:\n%s\n--> %s, not %s%s%s\n",
                      s->first, s->piece, s->row.text, told, s->row.answers,
                      field ? "" : ", or not ", field ? "" : s->row.field);
    client_free(&s->c);
    free(s->text);
    return good && field;
}

/* Makes sure that the server has read all that was sent so far: one loop reads
   from all connections before it answers on any. */
static void server_reads(void) {
    check(client_request_text(&probe, "GET", "/_health", NULL) == 200,
          "probe: %d", probe.status);
}

/* Sends all n, a piece each a turn; how many were answered wrong. */
static size_t sendings_run(struct sending *all, size_t n) {
    size_t wrong = 0;
    bool more = true;

    client_disconnect(&probe); /* a new one is accepted after all of them */
    server_reads();
    while (more) {
        more = false;
        for (size_t i = 0; i < n; i++) {
            struct sending *s = &all[i];
            size_t len = s->sent == 0 ? s->first : s->piece;

            len = len < s->n - s->sent ? len : s->n - s->sent;
            if (len == 0)
                continue;
            if (!client_send(&s->c, s->text + s->sent, len))
                s->sent = s->n - len; /* it has closed */
            s->sent += len;
            if (s->sent == s->n)
                shutdown(s->c.fd, SHUT_WR);
            more = true;
        }
        server_reads();
    }
    for (size_t i = 0; i < n; i++)
        wrong += !sending_good(&all[i]);
    return wrong;
}

/* Each row as a whole, then byte by byte (long ones in 500 pieces). */
static void test_rows(void **state) {
    static struct sending all[SIDE_BY_SIDE];
    size_t count = COUNT(rows) + COUNT(refused);

    (void)state;
    for (int bytes = 0; bytes <= 1; bytes++) {
        size_t wrong = 0;

        for (size_t row = 0, n; row < count; row += n) {
            for (n = 0; n < SIDE_BY_SIDE && row + n < count; n++)
                sending_begin(&all[n], row + n, bytes ? 1 : ROW_MAX, 0);
            wrong += sendings_run(all, n);
        }
        check(wrong == 0, "%zu of %zu rows", wrong, count);
    }
}

/* Each row in two pieces, cut at every point; long ones at about 60. */
static void test_cuts(void **state) {
    static struct sending all[SIDE_BY_SIDE];
    size_t wrong = 0, n = 0;

    (void)state;
    for (size_t row = 0; row < COUNT(rows) + COUNT(refused); row++) {
        size_t cut = 1, last = 1;

        for (; cut <= last; cut += last < 700 ? 1 : last / 60) {
            sending_begin(&all[n], row, cut, ROW_MAX);
            last = all[n].n - sizeof SENTINEL;
            if (++n == SIDE_BY_SIDE) {
                wrong += sendings_run(all, n);
                n = 0;
            }
        }
        check(wrong == 0, "%zu times", wrong);
    }
    check(sendings_run(all, n) == 0, "the last rows");
}

/* Requests with a byte changed, some left out or repeated: whatever the answer
   is, the node lives on. */
static void test_noise(void **state) {
    static char text[ROW_MAX + sizeof SENTINEL];
    struct client c = client_make(server->port);
    uint64_t seed = sandbox.random;

    (void)state;
    print_step("seed %llu", (unsigned long long)seed);
    for (int i = 0; i < 3000; i++) {
        size_t n = row_text(rows[random_next(&seed) % COUNT(rows)].text, text);

        for (int k = 0; k < 3; k++) {
            size_t at = random_next(&seed) % n, to = random_next(&seed) % n;
            size_t len = random_next(&seed) % 12;

            len = len < n - (at > to ? at : to) ? len : 0;
            if (k == 0)
                text[at] = (char)(random_next(&seed) >> 32);
            else
                memmove(text + at, text + to, len);
        }
        check(client_connect(&c), "cannot connect");
        client_send(&c, text, n);
        shutdown(c.fd, SHUT_WR);
        while (client_receive(&c) > 0)
            continue;
        check(c.input_len == 0 || strncmp(c.input, "HTTP/1.1 ", 9) == 0,
              "%.40s", c.input);
    }
    client_free(&c);
    server_reads();
}

/* ---- Values ---------------------------------------------------------- */

/* Asks, and checks the status; the rest of the reply stays in c. */
static void ask(struct client *c, const char *method, const char *target,
                const char *headers, const char *body, int status) {
    client_request(c, method, target, headers, body, body ? strlen(body) : 0);
    check(c->status == status, "%s %s %s%d, not %d: %s", method, target,
          headers ? headers : "", c->status, status, c->body ? c->body : "");
}

/* The ETag of a key. */
static void etag_of(struct client *c, const char *target, char *etag) {
    ask(c, "HEAD", target, NULL, NULL, 200);
    check(client_header(c, "ETag", etag, 64) && etag[0] == '"' &&
              strlen(etag) > 2 && strchr(etag + 1, '"')[1] == '\0',
          "%s", c->headers);
}

/* Conditions with the ETag of the newest record (%s), in the order in which
   they are asked; the comparison of If-Match is strong, the other is weak. */
static void test_etags(void **state) {
    static const struct {
        const char *method, *condition;
        int status;
    } calls[] = {
        {"GET", "If-None-Match: %s\r\n", 304},
        {"HEAD", "If-None-Match: \"x\" , W/%s\r\n", 304},
        {"GET", "If-None-Match: \"x\"\r\n", 200},
        {"GET", "If-Match: \"x\", %s\r\n", 200},
        {"GET", "If-Match: \"x\"\r\n", 412},
        {"GET", "If-Match: W/%s\r\n", 412},
        {"PUT", "If-None-Match: %s\r\n", 412},
        {"PUT", "If-Match: \"x\"\r\n", 412},
        {"PUT", "If-Match: %s\r\n", 204},
        {"DELETE", "If-None-Match: %s\r\n", 412},
        {"DELETE", "If-Match: %s\r\n", 204},
        {"DELETE", "If-Match: %s\r\n", 412},
        {"PUT", "If-Match: %s\r\n", 412},
    };
    struct client c = client_make(server->port);
    char etag[64], seen[64], fields[200];

    (void)state;
    ask(&c, "PUT", "/tag", NULL, "1", 201);
    client_header(&c, "ETag", etag, sizeof etag);
    etag_of(&c, "/tag", seen);
    check(strcmp(seen, etag) == 0, "%s, not %s", seen, etag);
    ask(&c, "PUT", "/tag", NULL, "1", 204);
    etag_of(&c, "/tag", etag);
    check(strcmp(seen, etag) != 0, "another write, the same ETag");
    for (size_t i = 0; i < COUNT(calls); i++) {
        const char *method = calls[i].method;

        snprintf(fields, sizeof fields, calls[i].condition, etag);
        ask(&c, method, "/tag", fields, *method == 'P' ? "2" : NULL,
            calls[i].status);
        if (calls[i].status == 204 && *method == 'P') {
            ask(&c, "PUT", "/tag", fields, "3", 412); /* once only */
            etag_of(&c, "/tag", etag);
        }
    }
    client_free(&c);
}

/* The largest value comes back byte by byte, as a whole and in parts; one byte
   more is refused, whether the client waits for a 100 or sends it all. */
static void test_large(void **state) {
    enum { SIZE = 1 << 20 };
    struct client c = client_make(server->port);
    char *value = calloc(1, SIZE + 1), fields[100];
    uint64_t seed = sandbox.random;

    (void)state;
    for (size_t i = 0; i < SIZE; i++)
        value[i] = (char)(random_next(&seed) >> 32);
    client_request(&c, "PUT", "/large", NULL, value, SIZE);
    check(c.status == 201, "%d", c.status);
    ask(&c, "GET", "/large", NULL, NULL, 200);
    check(c.body_len == SIZE && memcmp(c.body, value, SIZE) == 0, "%zu bytes",
          c.body_len);
    for (int i = 0; i < 200; i++) {
        size_t from = random_next(&seed) % SIZE, n = random_next(&seed) % SIZE;

        n = i % 2 == 0 && n < SIZE - from ? n + 1 : SIZE - from;
        if (i % 4 == 1)
            snprintf(fields, sizeof fields, "Range: bytes=-%zu\r\n", n);
        else
            snprintf(fields, sizeof fields, "Range: bytes=%zu-%zu\r\n", from,
                     from + n - 1);
        ask(&c, "GET", "/large", fields, NULL, 206);
        check(c.body_len == n && memcmp(c.body, value + from, n) == 0,
              "%s%zu bytes", fields, c.body_len);
    }
    client_request(&c, "PUT", "/large", NULL, value, SIZE + 1);
    check(c.status == 413 && strstr(c.body, "maxValue") != NULL, "%d %s",
          c.status, c.body);
    client_disconnect(&c);
    check(client_connect(&c) && client_send(&c, CHUNKED "100001\r\n",
                                            sizeof CHUNKED "100001\r\n" - 1),
          "cannot send");
    client_send(&c, value, SIZE + 1);
    check(client_read_response(&c, false) == 413, "chunked: %d", c.status);
    client_disconnect(&c);
    ask(&c, "GET", "/large", NULL, NULL, 200);
    check(c.body_len == SIZE && memcmp(c.body, value, SIZE) == 0, "changed");
    client_free(&c);
    free(value);
}

/* Who waits for it gets a 100 before the body is there. */
static void test_expect(void **state) {
    static const char put[] = PUT LENGTH("5") "Expect: 100-continue\r\n" END;
    struct client c = client_make(server->port);

    (void)state;
    check(client_connect(&c) && client_send(&c, put, sizeof put - 1), "send");
    check(client_read_response(&c, false) == 100, "%d", c.status);
    check(client_send(&c, "hello", 5) && client_read_response(&c, false) == 201,
          "%d", c.status);
    client_free(&c);
}

/* Who asks for more and more and reads nothing is not read from, so he costs
   little and holds up nobody; all is answered when he does read. */
static void test_unread(void **state) {
    enum { GETS = 2000, SIZE = 60000 };
    static const char get[] = "GET /unread" H1 END;
    static char value[SIZE + 1];
    struct client c = client_make(server->port), other = c;

    (void)state;
    memset(value, 'u', SIZE);
    ask(&c, "PUT", "/unread", NULL, value, 201);
    for (int ends = 0; ends <= 1; ends++) {
        for (int i = 0; i < GETS; i++)
            check(client_send(&c, get, sizeof get - 1), "cannot send");
        if (ends)
            shutdown(c.fd, SHUT_WR);
        for (int i = 0; i < 100; i++)
            ask(&other, "GET", "/unread", NULL, NULL, 200);
        for (int i = 0; i < GETS; i++)
            check(client_read_response(&c, false) == 200 &&
                      strcmp(c.body, value) == 0,
                  "answer %d: %d", i, c.status);
    }
    client_free(&c);
    client_free(&other);
}

/* ---- Lists ----------------------------------------------------------- */

/* Each line can follow a slash, whatever is in the key. */
static void test_list_keys(void **state) {
    static const char *const keys[] = {
        "ls/plain", "ls/a%20b",  "ls/%00",    "ls/%FF%FE",  "ls/100%25",
        "ls/%3F",   "ls/%23x",   "ls/%2B",    "ls/~-._",    "ls//double",
        "ls/end/",  "ls/%0A%0D", "ls/%22%3C", "ls/%5B%5D",  "ls/%C3%A9",
        "ls/_in",   "%5Fls/in",  "%5F",       "%5F_health",
    };
    struct client c = client_make(server->port);
    size_t pages;
    char *lines, target[64], query[2200] = "&limit=1&prefix=", name[702] = "/";

    (void)state;
    for (size_t i = 0; i < COUNT(keys); i++) {
        snprintf(target, sizeof target, "/%s", keys[i]);
        ask(&c, "PUT", target, NULL, keys[i], 201);
    }
    lines = list_all_keys(&server->port, 1, "&limit=5", NULL, &pages);
    for (size_t i = 0; i < COUNT(keys); i++)
        check(text_count_lines(lines, keys[i]) == 1, "%s: %zu times", keys[i],
              text_count_lines(lines, keys[i]));
    check(text_count(lines, "\n") <= 5 * pages, "%zu pages", pages);
    free(lines);
    lines = list_all_keys(&server->port, 1, "&prefix=%6Cs%2F&limit=16", NULL,
                          &pages);
    check(text_count(lines, "ls/") == 16 && strlen(lines) > 99 && pages == 1,
          "%zu pages: %s", pages, lines);
    free(lines);
    lines = list_all_keys(&server->port, 1, "&prefix=_&limit=2", NULL, &pages);
    check(text_count_lines(lines, "%5F") == 1 &&
              text_count_lines(lines, "ls/_in") == 0,
          "%s", lines);
    free(lines);
    for (size_t i = 1; i <= 700; i++) { /* a prefix of three times the length */
        name[i] = 'A';
        strcat(query, "%41");
    }
    ask(&c, "PUT", name, NULL, "", 201);
    lines = list_all_keys(&server->port, 1, query, NULL, &pages);
    check(text_count_lines(lines, name + 1) == 1, "%s", lines);
    free(lines);
    client_free(&c);
}

/* Between pages of a listing: some keys go, others come, and half of those that
   stay are written again. */
static void list_trouble(size_t page) {
    struct client c = client_make(server->port);
    char target[40];

    for (size_t i = page % 40 * 200; i < page % 40 * 200 + 200; i++) {
        snprintf(target, sizeof target, "/stay/%zu", i % 400);
        client_request_text(&c, "PUT", target, "again");
        snprintf(target, sizeof target, "/go/%zu", i);
        client_request_text(&c, "DELETE", target, NULL);
        snprintf(target, sizeof target, "/come/%zu", i);
        client_request_text(&c, "PUT", target, "");
    }
    client_free(&c);
}

/* What is there throughout is listed once, in pages of any size, whatever is
   written meanwhile; what was deleted before is not, and nothing twice. */
static void test_list_moving(void **state) {
    static const char *const queries[] = {"&limit=97", "&prefix=stay/&limit=30",
                                          ""};
    struct client c = client_make(server->port);
    char key[40];

    (void)state;
    for (int i = 0; i < 2000; i++) {
        snprintf(key, sizeof key, "/go/%d", i);
        client_request_text(&c, "PUT", key, "");
    }
    ask(&c, "PUT", "/gone/1", NULL, "", 201);
    ask(&c, "DELETE", "/gone/1", NULL, NULL, 204);
    list_trouble(0);
    list_trouble(1);
    for (size_t i = 0; i < COUNT(queries); i++) {
        size_t pages;
        char *lines = list_all_keys(&server->port, 1, queries[i],
                                    i < 2 ? list_trouble : NULL, &pages);

        for (int k = 0; k < 400; k++) {
            snprintf(key, sizeof key, "stay/%d", k);
            check(text_count_lines(lines, key) == 1,
                  "%s: %s is there %zu times", queries[i], key,
                  text_count_lines(lines, key));
            snprintf(key, sizeof key, "come/%d", k * 19);
            check(text_count_lines(lines, key) <= 1, "%s is there twice", key);
        }
        check(text_count(lines, "gone/") == 0, "%s", lines);
        free(lines);
    }
    client_free(&c);
}

/* ---- What the node tells --------------------------------------------- */

/* Checks that the last reply, without its blanks, has a text, in which # stands
   for the node's port. */
static void tells(const struct client *c, const char *text) {
    static char body[100000], want[1000];
    size_t n = 0;

    for (const char *p = c->body; *p != '\0' && n + 1 < sizeof body; p++)
        if (!isspace((unsigned char)*p))
            body[n++] = *p;
    body[n] = '\0';
    n = strcspn(text, "#");
    if (text[n] == '#')
        snprintf(want, sizeof want, "%.*s%d%s", (int)n, text, c->port,
                 text + n + 1);
    else
        snprintf(want, sizeof want, "%s", text);
    check(strstr(body, want) != NULL, "no %s in\n%s", want, c->body);
}

static void test_system(void **state) {
    static const char *const status[] = {
        "{\"name\":\"node1\",\"epoch\":",
        "\"partitions\":16,\"moving\":0,\"nodes\":[{\"name\":\"node1\",",
        "\"host\":\"127.0.0.1:#\",\"peer\":\"127.0.0.1:",
        "\"zone\":\"",
        "\"status\":\"Ready\",\"alive\":true,\"partitions\":16,\"leads\":16,",
        ",\"keys\":",
        ",\"bytes\":",
        "],\"leaders\":[",
    };
    struct client c = client_make(server->port);
    struct command_result o;

    (void)state;
    ask(&c, "GET", "/_cluster_status", NULL, NULL, 200);
    for (size_t i = 0; i < COUNT(status); i++)
        tells(&c, status[i]);
    ask(&c, "GET", "/_nodes/any/key", NULL, NULL, 200);
    tells(&c, "[\"127.0.0.1:#\"]");
    ask(&c, "GET", "/_ring", NULL, NULL, 200);
    check(strstr(c.headers, "text/html") != NULL, "%s", c.headers);
    tells(&c, "</script>");
    ask(&c, "GET", "/_nodes_discovery", NULL, NULL, 200);
    tells(&c, "[{\"Name\":\"node1\",\"Host\":\"");
    tells(&c, "\"ApiHost\":\"127.0.0.1:#\",\"Status\":\"Ready\"}]");
    ask(&c, "GET", "/_nodes_discovery_plain", NULL, NULL, 200);
    tells(&c, "127.0.0.1:#");
    check(text_is_one_line(c.body), "%s", c.body);
    ask(&c, "GET", "/", NULL, NULL, 200);
    tells(&c, "curl");
    tells(&c, "127.0.0.1:#/");
    ask(&c, "GET", "/_ready", NULL, NULL, 200);
    check(strstr(c.body, "degraded") == NULL, "%s", c.body);

    print_step("/_metrics");
    ask(&c, "GET", "/_metrics", NULL, NULL, 200);
    check(strstr(c.headers, "text/plain; version=0.0.4") != NULL, "%s",
          c.headers);
    run_command(
        &o,
        "command -v promtool || exit 99; "
        "curl -sS http://127.0.0.1:%d/_metrics | promtool check metrics",
        server->port);
    check(o.exit_code == 0 || o.exit_code == 99, "%s%s", o.out, o.err);
    client_free(&c);
}

/* ---- The command line ------------------------------------------------ */

/* Starts a node that runs alone, with further flags. */
static struct server *alone(const char *name, const char *flags) {
    struct server *s = server_new(name);

    server_add_args(s, "-port 0 -peerPort 0 %s", flags);
    server_start(s);
    server_wait_ready(s);
    return s;
}

static void test_flags_refused(void **state) {
    static const struct {
        const char *flags, *word;
    } calls[] = {
        {"-nope", "nope"},
        {"--nope=1", "nope"},
        {"stray", "stray"},
        {"-debug perhaps", "perhaps"},
        {"-debug=perhaps", "debug"},
        {"-port", "port"},
        {"---port=80", "port"},
        {"-port 70000", "port"},
        {"-port -1", "port"},
        {"-port=", "port"},
        {"-partitions 3", "partitions"},
        {"-replicas 0", "replicas"},
        {"-maxValue 8193M", "maxValue"},
        {"-maxValue 99999999999999999999", "maxValue"},
        {"-sync often", "sync"},
        {"-etcd nonsense", "etcd"},
        {"-initialCluster nonsense", "initialCluster"},
        {"-name=", "name"},
    };
    struct command_result o;

    (void)state;
    for (size_t i = 0; i < COUNT(calls); i++) {
        run_command(&o, "%s -dataPath %s/unused %s", sandbox.binary,
                    sandbox.dir, calls[i].flags);
        check(o.exit_code == 2, "%s: exit code %d: %s", calls[i].flags,
              o.exit_code, o.err);
        check_command_error(&o, 2, calls[i].word);
    }
    run_command(&o, "%s -nope; echo others write there, too >&2",
                sandbox.binary);
    check(text_count(o.err, "\n") == 2 && strstr(o.err, "-nope") != NULL, "%s",
          o.err);
    run_command(&o, "ls %s/unused", sandbox.dir);
    check(o.exit_code != 0, "it has made a directory: %s", o.out);
}

static void test_help(void **state) {
    static const char *const words[] = {
        "-name",     "-host",       "-listen",
        "-port",     "-peerPort",   "-dataPath",
        "-etcd",     "-add",        "-initialCluster",
        "-replicas", "-partitions", "-zone",
        "-sync",     "-maxValue",   "-secretFile",
        "-dump",     "-debug",      "-acceptDamage",
        "node1",     "127.0.0.1",   "8000",
        "9000",      "256",         "second",
        "8G",        "curl",
    };
    struct command_result o;

    (void)state;
    for (int i = 0; i <= 1; i++) {
        run_command(&o, "%s %s", sandbox.binary, i == 0 ? "-help" : "--help");
        check(o.exit_code == 0 && o.err[0] == '\0', "%d %s", o.exit_code,
              o.err);
        for (size_t j = 0; j < COUNT(words); j++)
            check(strstr(o.out, words[j]) != NULL, "no %s in:\n%s", words[j],
                  o.out);
    }
    run_command(&o, "%s -version", sandbox.binary);
    check(o.exit_code == 0 && text_is_one_line(o.out), "%d %s", o.exit_code,
          o.out);
}

/* Flags in all their forms, and what they are for. */
static void test_flags(void **state) {
    static const struct {
        const char *flags, *host;
        bool debug;
    } calls[] = {
        {"-name=alpha --partitions=1 -debug", "127.0.0.1", true},
        {"-name alpha -debug true -partitions 4096 -maxValue 8G", "127.0.0.1",
         true},
        {"--debug=false -name alpha -sync always -replicas 1 -zone z "
         "-maxValue 64K",
         "127.0.0.1", false},
        {"-host localhost -listen 0.0.0.0 -name alpha", "localhost", false},
    };

    (void)state;
    for (size_t i = 0; i < COUNT(calls); i++) {
        struct server *s = alone("flags", calls[i].flags);
        struct client c = client_make(s->port);
        char *log, ready[100];

        snprintf(ready, sizeof ready, "ready http://%s:%d\n", calls[i].host,
                 s->port);
        ask(&c, "PUT", "/seen", NULL, "1", 201);
        ask(&c, "GET", "/_cluster_status", NULL, NULL, 200);
        tells(&c, "\"name\":\"alpha\"");
        log = server_log(s);
        check(strstr(log, ready) != NULL, "no %s in:\n%s", ready, log);
        check(text_count(log, "PUT /seen") == calls[i].debug, "%s", log);
        check(calls[i].debug || strcmp(strstr(log, ready), ready) == 0,
              "it is not the last:\n%s", log);
        free(log);
        client_free(&c);
        server_stop(s);
    }
}

/* IPv6, where the machine has it; with no -dataPath the data is in ./data. */
static void test_places(void **state) {
    struct server *s = server_new_command("default", "");
    struct command_result o;
    char *log;

    (void)state;
    server_add_args(s,
                    "sh -c 'mkdir %s && cd %s && exec %s -port 0 -peerPort 0'",
                    s->dir, s->dir, sandbox.binary);
    server_start(s);
    server_wait_ready(s);
    run_command(&o, "ls %s/data/lock %s/data/node", s->dir, s->dir);
    check(o.exit_code == 0, "%s", o.err);
    server_stop(s);

    require_ipv6();
    s = server_new("six");
    server_add_args(s, "-host ::1 -port 0 -peerPort 0");
    server_start(s);
    wait_until(server_logged_ready(s), TIMEOUT_MS, "no ready line");
    log = server_log(s);
    check(strstr(log, "ready http://[::1]:") != NULL, "%s", log);
    free(log);
    run_command(
        &o, "curl -sSgd six http://[::1]:%d/k && curl -sSg http://[::1]:%d/k",
        s->port, s->port);
    check(strcmp(o.out, "six") == 0, "%s%s", o.out, o.err);
    server_stop(s);
}

/* What keeps a node from starting: exit 1, and one line. */
static void test_start_refused(void **state) {
    struct server *s = alone("holder", "-partitions 16");
    struct client c = client_make(s->port);
    struct command_result o;
    char word[MAX_PATH + 32], *at;
    int peer;

    (void)state;
    print_step("a port in use");
    ask(&c, "GET", "/_cluster_status", NULL, NULL, 200);
    at = strstr(c.body, "\"peer\"");
    check(at != NULL && (at = strstr(at, "127.0.0.1:")) != NULL, "%s", c.body);
    peer = (int)strtol(at + 10, NULL, 10);
    for (int i = 0; i <= 1; i++) {
        snprintf(word, sizeof word, "%d", i == 0 ? s->port : peer);
        run_command(&o, "%s -dataPath %s/other -port %s -peerPort %s",
                    sandbox.binary, sandbox.dir, i == 0 ? word : "0",
                    i == 0 ? "0" : word);
        check_command_error(&o, 1, word);
    }

    print_step("a directory in use, and what is none");
    run_command(&o, "%s -dataPath %s -port 0 -peerPort 0 -partitions 16",
                sandbox.binary, s->dir);
    check_command_error(&o, 1, s->dir);
    ask(&c, "PUT", "/k", NULL, "still here", 201);
    client_free(&c);
    server_stop(s);
    run_command(&o, "%s -dataPath %s -port 0 -peerPort 0", sandbox.binary,
                s->log_path);
    check_command_error(&o, 1, s->log_path);
    run_command(&o, "%s -dataPath /proc/nothing-here -port 0 -peerPort 0",
                sandbox.binary);
    check_command_error(&o, 1, "/proc/nothing-here");
}

/* With a secret only who knows it removes a node. */
static void test_secret(void **state) {
    static const char target[] = "/_nodes/delete/x";
    struct server *s;
    struct client c;
    char flags[MAX_PATH + 32];
    struct command_result o;

    (void)state;
    run_command(&o, "echo 'a b ' >%s/secret", sandbox.dir);
    snprintf(flags, sizeof flags, "-secretFile %s/secret", sandbox.dir);
    s = alone("closed", flags);
    c = client_make(s->port);
    ask(&c, "DELETE", target, NULL, NULL, 403);
    ask(&c, "DELETE", target, "Authorization: Bearer a\r\n", NULL, 403);
    ask(&c, "DELETE", target, "Authorization: Basic a b\r\n", NULL, 403);
    ask(&c, "DELETE", target, "Authorization: Bearer a b\r\n", NULL, 404);
    ask(&c, "PUT", "/k", NULL, "for all", 201);
    client_free(&c);
    server_stop(s);
    run_command(&o, "%s -dataPath %s -port 0 -peerPort 0 -secretFile %s/none",
                sandbox.binary, s->dir, sandbox.dir);
    check_command_error(&o, o.exit_code == 2 ? 2 : 1, "/none");
}

/* Without a view of the cluster a node answers for itself only. */
static void test_waiting(void **state) {
    static const char *const own[] = {"/", "/_health", "/_metrics"};
    struct server *s = server_new("waiting");
    struct client c = client_make(port_reserve_pair());
    struct command_result o;
    char text[32];

    (void)state;
    server_add_args(s, "-port %d -peerPort 0 -etcd http://127.0.0.1:%d", c.port,
                    port_reserve_pair());
    server_start(s);
    wait_until(client_connect(&c), TIMEOUT_MS, "it does not listen");
    for (size_t i = 0; i < COUNT(own); i++)
        ask(&c, "GET", own[i], NULL, NULL, 200);
    ask(&c, "GET", "/_ready", NULL, NULL, 503);
    ask(&c, "GET", "/_cluster_status", NULL, NULL, 503);
    ask(&c, "PUT", "/k", NULL, "1", 503);
    check(client_header(&c, "Retry-After", text, sizeof text) &&
              text_is_one_line(c.body),
          "%s%s", c.headers, c.body);
    wait_until((run_command(&o, "grep etcd %s", s->log_path), o.exit_code == 0),
               TIMEOUT_MS, "the log does not say what is waited for");
    client_free(&c);
    server_stop(s);
}

/* A listing gets past the places of very many keys that are gone. */
static void test_list_gone(void **state) {
    enum { KEYS = 100, BATCHES = 1500 };
    static const char *const methods[] = {"PUT", "DELETE"};
    struct server *s = alone("gone", "-partitions 1");
    struct client c = client_make(s->port);
    char batch[KEYS * 80], *lines;
    size_t pages;

    (void)state;
    check(client_connect(&c), "cannot connect");
    for (int i = 0; i < 2 * BATCHES; i++) {
        size_t n = 0;

        for (int k = 0; k < KEYS; k++)
            n += (size_t)sprintf(batch + n,
                                 "%s /gone/%d" H1 "Content-Length: 0\r\n\r\n",
                                 methods[i / BATCHES], i % BATCHES * KEYS + k);
        check(client_send(&c, batch, n), "send");
        for (int k = 0; k < KEYS; k++)
            check(client_read_response(&c, false) / 100 == 2, "%d", c.status);
    }
    ask(&c, "PUT", "/last", NULL, "1", 201);
    lines = list_all_keys(&s->port, 1, "", NULL, &pages);
    check(strcmp(lines, "last\n") == 0, "%s", lines);
    free(lines);
    client_free(&c);
    server_stop(s);
}

/* ---- Stopping -------------------------------------------------------- */

/* A write half sent when SIGTERM comes is finished; and all is there after the
   next start, with its type and its ETag.  A second signal ends the node at
   once. */
static void test_stop(void **state) {
    static const char half[] = "PUT /late" H1 TYPE "a/b\r\n" LENGTH("10") END;
    struct server *s = alone("late", "");
    struct client c = client_make(s->port), other = c;
    char etag[64], seen[64];

    (void)state;
    ask(&other, "PUT", "/k", TYPE "a/b\r\n", "kept", 201);
    etag_of(&other, "/k", etag);
    check(client_connect(&c) && client_send(&c, half, sizeof half - 1), "send");
    check(client_send(&c, "half-", 5), "cannot send");
    ask(&other, "GET", "/_health", NULL, NULL, 200);
    kill(s->pid, SIGTERM);
    wait_until(client_request_text(&other, "GET", "/_ready", NULL) != 200,
               TIMEOUT_MS, "it does not stop");
    check(client_send(&c, "whole", 5) && client_read_response(&c, false) == 201,
          "%d", c.status);
    check(process_wait(s->pid, TIMEOUT_MS) == 0, "not exit code 0");
    server_start(s);
    server_wait_ready(s);
    other.port = c.port = s->port;
    client_disconnect(&c);
    ask(&other, "GET", "/late", NULL, NULL, 200);
    check(strcmp(other.body, "half-whole") == 0, "%s", other.body);
    etag_of(&other, "/k", seen);
    check(strcmp(seen, etag) == 0, "%s, not %s", seen, etag);
    check(strstr(other.headers, TYPE "a/b\r\n") != NULL, "%s", other.headers);

    print_step("SIGINT, twice");
    check(client_connect(&c) && client_send(&c, half, sizeof half - 1), "send");
    ask(&other, "GET", "/_health", NULL, NULL, 200);
    kill(s->pid, SIGINT);
    wait_until(client_request_text(&other, "GET", "/_ready", NULL) != 200,
               TIMEOUT_MS, "it does not stop");
    check(waitpid(s->pid, NULL, WNOHANG) == 0, "it does not wait for a write");
    kill(s->pid, SIGINT);
    check(process_wait(s->pid, 5000) == 1, "not exit code 1");
    s->pid = 0;
    client_free(&c);
    client_free(&other);
}

static int server_begin(void **state) {
    (void)state;
    server = alone("client", "-partitions 16 -maxValue 1M");
    probe = client_make(server->port);
    return client_request_text(&probe, "PUT", "/end", "the end") == 201 ? 0
                                                                        : -1;
}

static int server_end(void **state) {
    client_free(&probe);
    server_stop(server);
    return servers_teardown(state);
}

int main(void) {
#define OWN(test) cmocka_unit_test_teardown(test, servers_teardown)
    const struct CMUnitTest shared[] = {
        cmocka_unit_test(test_list_keys),   cmocka_unit_test(test_rows),
        cmocka_unit_test(test_cuts),        cmocka_unit_test(test_noise),
        cmocka_unit_test(test_etags),       cmocka_unit_test(test_large),
        cmocka_unit_test(test_expect),      cmocka_unit_test(test_unread),
        cmocka_unit_test(test_list_moving), cmocka_unit_test(test_system),
    };
    const struct CMUnitTest own[] = {
        OWN(test_flags_refused), OWN(test_help),          OWN(test_flags),
        OWN(test_places),        OWN(test_start_refused), OWN(test_secret),
        OWN(test_list_gone),     OWN(test_waiting),       OWN(test_stop),
    };
    int failed;

    harness_init(300);
    failed = cmocka_run_group_tests(shared, server_begin, server_end);
    return failed + cmocka_run_group_tests(own, NULL, NULL);
}
