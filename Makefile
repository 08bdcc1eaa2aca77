# Run `make` to build estoraje, `make start` to start a local cluster, and
# `make help` to list the other targets. This file requires GNU make.

CFLAGS ?= -O2 -g
PREFIX ?= /usr/local

# Ask for POSIX.1-2008 with its XSI option, which has setrlimit() and SIGXFSZ,
# and for 64-bit file offsets and times even on a 32-bit machine.
POSIX      = -D_XOPEN_SOURCE=700
WIDE_TYPES = -D_FILE_OFFSET_BITS=64 -D_TIME_BITS=64
ifeq ($(shell getconf LONG_BIT 2>/dev/null),32)
POSIX += $(WIDE_TYPES)
endif

# ALWAYS holds the flags that apply even if the user overrides CFLAGS. Warnings
# are errors only in `make check`, so that a compiler with new warnings can
# still build the program.
WARNINGS = -pedantic -Wall -Wextra -Wshadow -Wconversion
ALWAYS   = -std=c11 $(POSIX) -pthread $(WARNINGS)
COMPILE  = $(CC) $(ALWAYS) $(CPPFLAGS) $(CFLAGS) $(SANITIZE) $(LDFLAGS)
PROGRAM  = estoraje.c ring.c ring.h

estoraje: $(PROGRAM) ## Build ./estoraje (the default target)
	$(COMPILE) -o $@ estoraje.c ring.c $(LDLIBS)

install: estoraje ## Install it in /usr/local/bin (PREFIX=..., DESTDIR=...)
	mkdir -p "$(DESTDIR)$(PREFIX)/bin"
	install -m 755 estoraje "$(DESTDIR)$(PREFIX)/bin/estoraje"

# ---------------------------------------------------------------------------
# A local cluster of three nodes, which keeps its data and logs in data/
# ---------------------------------------------------------------------------

start: need-cluster estoraje ## Start three nodes on ports 8000, 8001 and 8002
run: need-cluster estoraje ## Start the nodes and follow their logs until Ctrl-C
restart: need-cluster estoraje ## Stop the nodes and start them again
status: ## Print the status of the cluster
stop: ## Stop the nodes
clear: ## Stop the nodes and delete their data

start run restart status stop clear:
	@test/tools/cluster.sh $@

# ---------------------------------------------------------------------------
# Tests. Each .c file in test/unit and test/integration is a cmocka program.
# The server's code is built with sanitizers.
# ---------------------------------------------------------------------------

CMOCKA_SOURCES = $(wildcard test/integration/*.c test/unit/*.c)
TEST_HEADERS   = $(wildcard test/*/*.h)
TEST_PROGRAMS  = $(basename $(notdir $(CMOCKA_SOURCES)))
SIMULATIONS    = sim sim-asan

# The programs mostly wait for timers, so JOBS of them run at a time even on two
# cores. Those that match these patterns start first, so that the run does not
# end with one slow program.
JOBS   ?= 3
SLOWEST = large% health sidecars etcd_outage disk_faults slow_clients failover
ORDERED = $(foreach slow,$(SLOWEST),$(filter $(slow),$(TEST_PROGRAMS))) \
    $(filter-out $(SLOWEST),$(TEST_PROGRAMS))
TESTS   = $(SIMULATIONS) $(ORDERED)
RESULTS = $(TESTS:%=build/test/%.result)

# Everything is built first. Otherwise make would start the programs in the
# order in which they become ready, and the slowest ones would run last. The
# simulations run in the background, on the CPU time that is left over.
test: need-proc need-test ## Run all tests (make test-NAME runs one program)
	@mkdir -p build/test
	@rm -f $(RESULTS)
	@echo "Building $(words $(TESTS)) test programs"
	@$(MAKE) -s -j$(JOBS) build/asan/estoraje $(TESTS:%=build/test/%)
	@$(MAKE) --no-print-directory -k $(SIMULATIONS:%=pass-%) & \
	    $(MAKE) --no-print-directory -k -j$(JOBS) $(ORDERED:%=pass-%); \
	    wait; test/lib/report.sh summary $(RESULTS)

# Run one program for `make test`. Its output is shown only if it fails.
pass-%: build/test/% build/asan/estoraje
	@test/lib/report.sh run $< env $(RUN)

# Run one program and show its output. ONLY=pattern selects tests by name.
test-%: build/test/% build/asan/estoraje need-test need-proc
	@$(RUN)

RUN = ESTORAJE=$(CURDIR)/build/asan/estoraje \
    LSAN_OPTIONS=suppressions=$(CURDIR)/test/lib/lsan.supp:print_suppressions=0 \
    $(WITH_$*) $(NO_ASLR) $<

# The simulation runs at a low priority, so that it does not disturb the tests
# that depend on real time. It is much slower with sanitizers, so that build
# does a twentieth of the runs.
RUNS         ?= 2000
WITH_sim      = RUNS=$(RUNS) nice -n 19
WITH_sim-asan = RUNS=$$(($(RUNS) / 20 + 1)) nice -n 19

# Older sanitizers crash at random under the address space randomization of
# recent kernels, so turn it off where that is allowed.
NO_ASLR := $(shell setarch "$$(uname -m)" -R true 2>/dev/null && \
    echo setarch "$$(uname -m)" -R)

build/%: SANITIZE = -O1 -fno-omit-frame-pointer \
    -fsanitize=address,undefined -fno-sanitize-recover=all
build/test/sim: SANITIZE =
build/test/sim-asan: SANITIZE += -Og

build/asan/estoraje: $(PROGRAM)
	@mkdir -p $(@D)
	$(COMPILE) -o $@ estoraje.c ring.c $(LDLIBS)

# The tests are compiled with -Og, because optimizing them would take
# longer than running them. An integration test only talks to the server, and
# sanitizing the test itself would make some of them five times slower.
build/test/%: test/integration/%.c $(TEST_HEADERS) build/test/faults.so \
    | need-test
	@mkdir -p $(@D)
	$(COMPILE) -Og -fno-sanitize=all -o $@ $< -lcmocka $(LDLIBS)

# The library that test/lib/faults.h loads into nodes with LD_PRELOAD.
build/test/faults.so: SANITIZE =
build/test/faults.so: test/lib/faults.c | need-test
	@mkdir -p $(@D)
	$(COMPILE) -shared -fPIC -o $@ $<

build/test/%: test/unit/%.c $(TEST_HEADERS) $(PROGRAM) | need-test
	@mkdir -p $(@D)
	$(COMPILE) -Og -o $@ $< ring.c -lcmocka $(LDLIBS)

build/test/sim build/test/sim-asan: test/sim/main.c $(TEST_HEADERS) $(PROGRAM)
	@mkdir -p $(@D)
	$(COMPILE) -o $@ $< $(LDLIBS)

mutants: need-test ## Check that the simulation detects deliberate bugs
	@test/tools/mutants.sh $(names)

FUZZ_SECONDS ?= 40

fuzz: build/fuzz/fuzzer ## Fuzz the parsers (names="...", FUZZ_SECONDS=40 for each)
	@$(NO_ASLR) test/tools/fuzz.sh $(FUZZ_SECONDS) $(names)

build/fuzz/fuzzer: $(wildcard test/fuzz/*.[ch]) $(PROGRAM) | need-fuzz
	@mkdir -p $(@D)
	clang $(ALWAYS) -g $(SANITIZE) -fsanitize=fuzzer -o $@ test/fuzz/main.c

# In `make puzzle new` and `make puzzle hint`, the second word is a separate
# goal, which does nothing by itself.
puzzle: need-test ## Find a hidden bug (also: make puzzle hint, make puzzle new)
	@test/tools/puzzle.sh $(filter new hint,$(MAKECMDGOALS))

new hint: puzzle ; @:

# ---------------------------------------------------------------------------
# Scenarios, the tour and the benchmark, which use the optimized build
# ---------------------------------------------------------------------------

scenarios: need-proc need-scenarios estoraje ## Test failures and operations on a real cluster (names="...")
	@test/tools/scenarios.sh $(names)

tour: need-proc need-cluster estoraje ## Watch a cluster at work, with explanations (three minutes)
	@test/scenarios/tour.sh

bench: need-proc need-bench estoraje ## Run the benchmarks (rows="..."; see bench/bench.sh)
	@bench/bench.sh

# ---------------------------------------------------------------------------
# Static checks
# ---------------------------------------------------------------------------

TEST_SOURCES = $(wildcard test/*.[ch] test/*/*.[ch] bench/*.[ch])

CHECKS = check-format check-gcc check-clang check-musl-gcc check-tests \
    check-cppcheck check-names

check: need-check $(CHECKS) ## Check formatting, warnings, cppcheck and names in the documentation

check-format:
	clang-format --dry-run -Werror *.[ch] $(TEST_SOURCES)

check-gcc check-clang check-musl-gcc: check-%:
	@mkdir -p build/check
	$* $(ALWAYS) -Werror -O2 -o build/check/$* estoraje.c ring.c

check-tests:
	@mkdir -p build/check
	for cc in gcc clang; do for file in $(filter %.c,$(TEST_SOURCES)); do \
	    $$cc $(ALWAYS) -Werror -O2 -c -o build/check/test.o $$file || exit; \
	done; done

check-names:
	test/tools/names.sh

check-cppcheck:
	if command -v cppcheck >/dev/null; then \
	    cppcheck --enable=warning,performance,portability --std=c11 --quiet \
	    --inline-suppr --error-exitcode=1 estoraje.c ring.c; fi

# zig comes with the C headers of all these systems. If it is not installed, but
# micromamba is, we fetch it from conda-forge into build/zig.
SYSTEMS = aarch64-macos x86_64-freebsd x86_64-netbsd arm-linux-gnueabihf \
    s390x-linux-gnu
ZIG = $(shell command -v zig || echo build/zig/bin/zig)

check-portable: $(ZIG) ## Compile for macOS, the BSDs, 32-bit ARM and s390x
	@mkdir -p build/check
	for system in $(SYSTEMS); do for file in estoraje.c ring.c; do \
	    $(ZIG) cc -target $$system $(ALWAYS) $(WIDE_TYPES) -Werror -c \
	    -o build/check/$$system.o $$file || exit; \
	done; done

build/zig/bin/zig:
	@command -v micromamba >/dev/null || { echo 'This target needs zig 0.15' \
	    'or later, or micromamba to fetch it. Install one of them.'; exit 1; }
	micromamba create -q -y -p "$(CURDIR)/build/zig" -c conda-forge zig

check-size: ## Report the sizes, and enforce the limits and the boundary of Part I
	@test/tools/size.sh

# ---------------------------------------------------------------------------
# Prerequisites and housekeeping
# ---------------------------------------------------------------------------

# Each need- target installs the Debian packages that are missing, or lists them
# if it cannot. The arguments have the form COMMAND:PACKAGE or HEADER:PACKAGE.
CLUSTER = $(firstword $(CC)):gcc stdio.h:libc6-dev etcd:etcd-server curl:curl

# The tests, the tour and the benchmark read Linux's /proc.
need-proc:
	@test -e /proc/self/stat || { echo 'This target needs Linux with /proc.' \
	    'In a chroot, run: mount -t proc proc /proc'; exit 1; }
need-cluster: ; @test/tools/need.sh $(CLUSTER)
need-test: ; @test/tools/need.sh $(CLUSTER) cmocka.h:libcmocka-dev
need-scenarios: ; @test/tools/need.sh $(CLUSTER) etcdctl:etcd-client \
    ip:iproute2 nft:nftables
need-fuzz:
	@CC=clang test/tools/need.sh clang:clang stdio.h:libc6-dev \
	    sanitizer/asan_interface.h:libclang-rt-dev
need-bench: ; @test/tools/need.sh $(CLUSTER) wrk:wrk
need-check: need-test
	@test/tools/need.sh gcc:gcc clang:clang musl-gcc:musl-tools \
	    clang-format:clang-format

clean: ## Delete everything that was built
	rm -rf estoraje estoraje.dSYM build

help: ## Print this list
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/  make \1	\2/p' Makefile | expand -t 22

.PHONY: install start run restart status stop clear
.PHONY: test mutants fuzz puzzle new hint
.PHONY: scenarios tour bench check $(CHECKS) check-portable check-size
.PHONY: clean help
.PHONY: need-proc need-cluster need-test need-scenarios need-fuzz need-bench
.PHONY: need-check
.DELETE_ON_ERROR:
.SECONDARY:
