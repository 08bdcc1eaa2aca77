# The Makefile includes these rules. README.md in this directory describes them.

# The tests, the simulation, the fuzzers and the benchmark wait for these checks.
# The system comes first, because no compiler would help on another one.
platform: system
	@$(CHECK_CC)
system:
	@if [ "$$(uname)" != Linux ] || echo __GLIBC__ | \
	    $(CC) -E -include stdio.h -xc - 2>/dev/null | grep -qx __GLIBC__; then \
	    echo 'This needs Linux with glibc. For a shell that has both, run:' \
	        'docker compose -f .ops/compose.yaml run --rm shell' >&2; exit 1; fi
	@test -e /proc/self/fd || { echo 'This needs /proc.' \
	    'In a chroot, run: mount -t proc proc /proc' >&2; exit 1; }
.PHONY: platform system

# ---- Tests with real nodes.

SANITIZE = -O1 -fsanitize=address,undefined -fno-sanitize-recover=all
HEADERS  = $(wildcard test/support/*.h) ring.h
ANNOUNCE = mkdir -p $(@D) && echo 'Compiling $@'

# A fetched libcmocka.so is a broken link if the system has the library itself.
CMOCKA   = -Lbuild/tools/lib -l:libcmocka.so.0
CMOCKA_H = -idirafter build/tools/include

# Each value of SANITIZE, such as -fsanitize=thread, gets a server of its own.
SANITIZED := build/estoraje-$(firstword $(shell echo '$(CC) $(SANITIZE)' | cksum))
ESTORAJE  ?= $(SANITIZED)

# We build the server, unless the user has named one. The floods and the soak
# need one without sanitizers.
IS_OURS = $(filter file,$(origin ESTORAJE))
SERVER  = $(if $(IS_OURS),$(SANITIZED))
PLAIN   = $(if $(IS_OURS),estoraje,$(ESTORAJE))

# Each C file in node/ and cluster/ is a program: node/http.c is called http, and
# cluster/etcd.c is called cluster_etcd. `make test` starts the slow ones first.
NODE_TESTS    := $(patsubst test/node/%.c,%,$(wildcard test/node/*.c))
CLUSTER_TESTS := $(patsubst test/cluster/%.c,cluster_%,$(wildcard test/cluster/*.c))
SLOWEST       := journal migration storage
NAMES         := $(SLOWEST) $(filter-out $(SLOWEST) %_floods %_soak,$(CLUSTER_TESTS) $(NODE_TESTS))
JOBS          ?= 6

# `make test` runs a DISK_TEST_CASE on one file system, most often tmpfs.
# `make test-file-systems` runs it on each of these that the test lists.
FILE_SYSTEMS ?= tmpfs ext4 xfs btrfs btrfs-nocow btrfs-zstd

# Debian has etcdctl in a package of its own. Without it, some tests are skipped.
test: platform ## Run the tests (or one program: make test-http ONLY='*chunk*')
	@echo 'The tests take 10 to 15 minutes on two cores.'
	@$(NEED) etcdctl:etcd-client 2>/dev/null || true
	@$(MAKE) -s -j2 $(SERVER) $(SIM)/server.so $(SIM)/sim $(NAMES:%=build/test/%)
	@export RESULTS=build/test/results && : >$$RESULTS; \
	    $(MAKE) -s -j$(JOBS) --keep-going $(NAMES:%=test-%) test-sim; \
	    test/support/run.sh --totals $$?

# To optimize the server would take longer than these tests do.
QUICK_TESTS = http formats placement
test-quick: platform ## Run the stories, 300 simulation runs and the fastest tests, in a minute
	@$(MAKE) -s -j2 SANITIZE='$(SANITIZE:-O1=-O0)' quick-sim $(QUICK_TESTS:%=test-%)

test-%: build/test/% $(SERVER)
	@ESTORAJE='$(ESTORAJE)' test/support/run.sh $<
test-floods: build/test/cluster_floods plain-server
	@$(NEED) wrk
	@echo 'The floods take about five minutes.'
	@ESTORAJE='$(PLAIN)' test/support/run.sh $<
test-threads: platform
	@$(MAKE) -s SANITIZE='-O1 -fsanitize=thread' test-cluster_failures test-cluster_etcd \
	    test-crowd
test-file-systems: platform
	@for name in $(FILE_SYSTEMS); do echo "On $$name:"; \
	    FILE_SYSTEM=$$name $(MAKE) -s -j2 test-space test-cluster_space \
	    test-process test-storage test-journal test-migration test-power || exit 1; done
soak: build/test/cluster_soak plain-server
	@ESTORAJE='$(PLAIN)' test/cluster/soak.sh
test-sim: platform
	@mkdir -p build && RUNS=300 $(MAKE) -s stories sim >build/sim.log 2>&1 \
	    && echo 'The stories and 300 simulation runs passed.' || ! cat build/sim.log

# Whatever is compiled for the tests waits for this target.
tools: platform
	@$(NEED) cmocka.h:libcmocka-dev etcd:etcd-server
plain-server: | tools
	@$(MAKE) -sq estoraje || { echo 'Compiling estoraje' && $(MAKE) -s estoraje; }

HARNESS   = build/test/support/harness.o build/ring.o build/faults.so
LINK_TEST = $(COMPILE) $(CMOCKA_H) -O0 -o $@ $(filter %.c %.o,$^) $(CMOCKA)

$(NODE_TESTS:%=build/test/%): build/test/%: test/node/%.c $(HARNESS)
	@$(ANNOUNCE) && $(LINK_TEST)
$(CLUSTER_TESTS:%=build/test/%): build/test/cluster_%: test/cluster/%.c $(HARNESS) \
    build/test/support/cluster.o
	@$(ANNOUNCE) && $(LINK_TEST)
build/%.o: %.c $(HEADERS) | tools
	@$(ANNOUNCE) && $(COMPILE) $(CMOCKA_H) -O0 -c -o $@ $<
build/faults.so: test/support/faults.c test/support/faults.h | tools
	@$(ANNOUNCE) && $(COMPILE) -shared -fPIC -o $@ $< -ldl
$(SANITIZED): $(PROGRAM) | tools
	@$(ANNOUNCE) && $(COMPILE) $(SANITIZE) -o $@ estoraje.c ring.c
build/command-faults.so: test/support/command-faults.c
	@$(ANNOUNCE) && $(COMPILE) -shared -fPIC -o $@ $< -ldl

# The tests run the commands with sanitizers too.
CHECKED_COMMANDS = $(addprefix build/commands/,$(notdir $(COMMANDS)))
$(CHECKED_COMMANDS): BUILD = @$(ANNOUNCE) && $(COMPILE) $(SANITIZE)
build/test/damage: | build/commands/estoraje-restore
build/test/races: | build/command-faults.so
build/slowdisk: test/support/slowdisk.c
	@CC='$(CC)' .ops/need.sh fuse3/fuse_opt.h:libfuse3-dev mkfs.ext4:e2fsprogs
	mkdir -p build && $(COMPILE) -o $@ $< -lfuse3
.PHONY: test test-quick test-floods test-threads test-file-systems test-sim soak tools plain-server

# ---- The simulation. sim/main.c describes its settings.

# SIM_CHECKS may name a sanitizer. Each value gets a directory of its own.
SIM := build/sim-$(firstword $(shell echo '$(CC) $(SIM_CHECKS)' | cksum))

story: $(SIM)/sim ## Type commands to a simulated cluster, or run a story (NAME=write-back)
	@test/sim/story.sh $< print '$(if $(filter command%,$(origin NAME)),$(NAME),-)'
stories: $(SIM)/sim ## Check the output of all stories
	@test/sim/story.sh $< $(if $(REWRITE),rewrite,check) \
	    test/stories/*.txt test/stories/solutions/*.txt
counterexample: $(SIM)/sim ## Search for a short story in which estoraje.c is wrong
	@test/sim/story.sh $< search estoraje.c
sim: $(SIM)/sim $(SIM)/server.so ## Simulate faults (RUNS=..., DURATION=..., SEED=...)
	@$^
sim-compare: $(SIM)/sim $(SIM)/server.so ## Check that the server behaves as that of a commit (BASE=HEAD)
	@CC='$(CC)' test/sim/compare.sh $^ '$(or $(BASE),HEAD)'
mutants: $(SIM)/sim ## Check that the simulation catches each planted bug
	@test/sim/mutants.sh $<
quick-sim: $(SIM)/sim
	@test/sim/story.sh $< skim test/stories/*.txt test/stories/solutions/*.txt
	@RUNS=300 FAILURES=1 $< build/stories/quick/server.so >build/sim.log \
	    && tail -n 1 build/sim.log || ! cat build/sim.log
test-counterexample: $(SIM)/sim
	@test/sim/story.sh $< test

# The comparison with HEAD must pass for the unchanged server, and fail for a mutant.
test-sim-compare: $(SIM)/sim
	@RUNS=100 $(MAKE) -s sim-compare
	@ONLY=write-back test/sim/mutants.sh $< >/dev/null
	@RUNS=100 CC='$(CC)' test/sim/compare.sh $< build/mutants/write-back/server.so HEAD | grep 'differs from'

$(SIM)/sim: $(filter-out %/server.c,$(wildcard test/sim/*.[ch])) | platform
	@$(ANNOUNCE) && $(COMPILE) $(SIM_CHECKS) -rdynamic -o $@ $(filter %.c,$^) -ldl
$(SIM)/server.so: $(PROGRAM) test/sim/server.[ch] test/sim/build.sh \
    test/support/constants.sh | platform
	@$(ANNOUNCE) && CC='$(CC)' test/sim/build.sh estoraje.c $(@D) -O2 -g $(SIM_CHECKS)
.PHONY: story stories counterexample sim sim-compare quick-sim mutants test-counterexample test-sim-compare

# ---- The lab. lab/README.md describes it.

lab: $(SIM)/sim ## Write the algorithm yourself, and have it graded
	@CC='$(CC)' test/lab/lab.sh grade $<
lab-grade: $(SIM)/sim ## Grade all stages in a student's directory afresh (DIR=...)
	@CC='$(CC)' test/lab/lab.sh judge $< "$$DIR"
lab-hint: ## Get a hint for the last failure in the lab
	@test/lab/lab.sh hint
lab-start: $(SIM)/sim ## Start a real cluster on your code (lab-stop stops it)
	@$(NEED) etcd:etcd-server
	@CC='$(CC)' test/lab/lab.sh start $<
lab-stop:
	@test/lab/lab.sh stop
test-lab: $(SIM)/sim
	@$(NEED) etcd:etcd-server
	@CC='$(CC)' test/lab/test.sh $<
.PHONY: lab lab-grade lab-hint lab-start lab-stop test-lab

# ---- The commands in our documents. Each script in ops/ is a suite.

OPS_TARGETS := $(patsubst test/ops/%.sh,test-%,$(wildcard test/ops/*.sh))

# The benchmark and the quick start take longest, so they start first.
test-ops: test-bench test-quickstart $(OPS_TARGETS) ## Try the README and the guide (or one suite: make test-backup)
test-files test-locks test-restore test-faults test-versions test-recipes: $(CHECKED_COMMANDS)
$(OPS_TARGETS): test-%: plain-server $(COMMANDS) build/command-faults.so
	@test/ops/$*.sh
.PHONY: test-ops $(OPS_TARGETS)

# ---- Static checks.

check: ## Check the warnings and the formatting, and lint new lines
check check-portable:
	@FLAGS='$(ALWAYS)' test/support/check.sh $@
.PHONY: check check-portable

# ---- Fuzzing. build/fuzz-NAME keeps a target's inputs from run to run.

FUZZ_SECONDS ?= 10
FUZZ_CC = clang-22 $(ALWAYS) -g $(SANITIZE)

# Older sanitizers crash under address space randomization.
fuzz: fuzz-http fuzz-import fuzz-peer fuzz-log fuzz-journal fuzz-index fuzz-view fuzz-etcd fuzz-list fuzz-export ## Fuzz the parsers (FUZZ_SECONDS=...)
fuzz-list fuzz-export: fuzz-%: build/command-fuzzer
	@$(FUZZ)
fuzz-%: build/fuzzer
	@$(FUZZ)
FUZZ = mkdir -p build/$@ && TARGET=$* $$(setarch -R echo setarch -R 2>/dev/null) $< \
	    -max_total_time=$(FUZZ_SECONDS) -timeout=30 -max_len=1024 -len_control=0 \
	    -print_funcs=0 -artifact_prefix=build/$@- build/$@ 2>build/$@.txt \
	    && echo "$*: $$(tail -n 1 build/$@.txt)" || { tail -n 80 build/$@.txt; false; }

# Only the server's branches guide the fuzzer. fuzz.h leaves some of its
# variables unused, so we turn the warnings off for it. With two partitions, the
# server starts quickly, and half of all keys belong in the log that we fuzz. It
# gets a tiny journal, since each start would otherwise write or read 32 MiB. It
# gets no mappings, which would hide a use after free from ASan.
SHRINK = PARTITIONS=2 JOURNAL_BYTES=16384 FRAME_BYTES=128 COMMIT_MAX=4096 \
    MAPPING_MIN=RECYCLE_BYTES

build/fuzzer: test/fuzz/fuzz.c test/fuzz/fuzz.h $(PROGRAM) | platform
	@CC=clang-22 .ops/need.sh clang-22 sanitizer/asan_interface.h:libclang-rt-22-dev
	@$(ANNOUNCE) && cat ring.h ring.c estoraje.c | test/support/constants.sh $(SHRINK) >$@-server.c
	@$(FUZZ_CC) -I. --embed-dir=. -fsanitize=fuzzer-no-link -w -DIS_SERVER -include test/fuzz/fuzz.h \
	    -fno-zero-initialized-in-bss -c -o $@-server.o $@-server.c
	@$(FUZZ_CC) -c -o $@.o $< && $(FUZZ_CC) -fsanitize=fuzzer -o $@ $@.o $@-server.o
build/command-fuzzer: test/fuzz/commands.c $(RESTORE) | platform
	@CC=clang-22 .ops/need.sh clang-22 sanitizer/asan_interface.h:libclang-rt-22-dev
	@$(ANNOUNCE) && $(FUZZ_CC) -fsanitize=fuzzer -o $@ $(filter-out %/restore.c,$(filter %.c,$^))
.PHONY: fuzz
