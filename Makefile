# Run `make` to build estoraje, `make start` to start a local cluster, and
# `make help` to list the other targets. This file requires GNU make.

CFLAGS ?= -O2 -g
PREFIX ?= /usr/local

# These flags apply even if CFLAGS is overridden. Warnings are errors only in
# `make check`, so that a compiler with new warnings can still build the server.
ALWAYS   = -std=c11 -pthread -pedantic -Wall -Wextra -Wshadow -Wconversion
COMPILE  = $(CC) $(ALWAYS) $(CPPFLAGS) $(CFLAGS) $(LDFLAGS)
SANITIZE = -O1 -fsanitize=address,undefined -fno-sanitize-recover=all
PROGRAM  = estoraje.c ring.c ring.h

estoraje: $(PROGRAM) ## Build ./estoraje (the default target)
	$(COMPILE) -o $@ estoraje.c ring.c

install: estoraje ## Install it in /usr/local/bin (PREFIX=..., DESTDIR=...)
	mkdir -p "$(DESTDIR)$(PREFIX)/bin"
	install -m 755 estoraje "$(DESTDIR)$(PREFIX)/bin/estoraje"

# ---- A local cluster, which keeps its data and logs in data/.

start: ## Start one etcd and three nodes on ports 8000, 8001 and 8002
	@test/need.sh $(firstword $(CC)):gcc stdio.h:libc6-dev etcd:etcd-server curl:curl
	@$(MAKE) -s estoraje
	@test/cluster.sh start

status: ## Print the state of the nodes
stop: ## Stop the nodes and etcd
status stop:
	@test/cluster.sh $@

.PHONY: start status stop

# ---- Tests. test/README.md describes them.

# ---- The simulation.

# ---- The benchmark.

# ---- Static checks.

clean: ## Delete everything that was built
	rm -rf estoraje estoraje.dSYM build

help: ## Print this list
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/  make \1	\2/p' Makefile | expand -t 22

.PHONY: install clean help
.DELETE_ON_ERROR:
