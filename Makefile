# vswitch. `make` lists the targets.

SHELL := /bin/sh
CARGO ?= cargo
# Where `make install` puts files; packaging/places has the defaults.
DESTDIR ?=
PREFIX ?=
UNITDIR ?=

# One target directory for everything below; rustup's proxies may not be in the PATH yet.
export CARGO_TARGET_DIR := $(abspath $(or $(CARGO_TARGET_DIR),target))
export PATH := $(PATH):$(or $(CARGO_HOME),$(HOME)/.cargo)/bin:/usr/sbin:/sbin
RELEASE := $(CARGO_TARGET_DIR)/release
DEBUG := $(CARGO_TARGET_DIR)/debug
# Programs that are installed and packaged. Those of another directory are taken as they are.
PROGRAMS ?= $(RELEASE)
PACKAGES ?= $(CARGO_TARGET_DIR)/packages
MUSL := $(shell uname -m)-unknown-linux-musl

# As root the suites make their own namespaces; anybody else runs them in a user namespace.
LAB := $(if $(filter 0,$(shell id -u)),,packaging/lab)
# Tests that need root on the machine itself: for container engines, other users, files of the system, programs in the kernel, or
# large socket buffers.
SKIP_ROOT_ONLY := $(addprefix --skip ,pages::as_root with_docker with_podman with_reference with_users \
  without_rights_one_line users_and_groups_are_those_of_the_root nothing_of_a_container_with_settings_is_left packages:: systemd:: \
  ports_with_much_to_send a_thousand_queries_at_once in_kernel)
# Suites that also pass with daemons of an ordinary user, whom the tests make. All of them run in make test-rootless, and in make
# test those tests in which the user's rights make a difference.
ROOTLESS := traffic overlay isolation faults restart gateway impairments wires trace captures drops metrics graph diagnosis insight
ROOTLESS_SOME := binary(suites) & \
  test(/^(restart::|isolation::|overlay::|impairments::|wires::|traffic::tcp_|trace::the_way_within|drops::a_dropped|captures::a_capture_ends_with|diagnosis::(routes_of|name_servers_that)|faults::the_death_of_the_leader|gateway::.*(publishe[ds]|pings_leave|names_come))/)
# The user has no rights over a namespace that somebody else has made, and puts no programs into the kernel.
OTHERS_NAMESPACES := $(addprefix --skip ,in_kernel after_everything_is_removed_nothing_is_left \
  sixty_adopted_namespaces_on_one_network an_adopted_namespace_gets_a_named_interface_beside_its_own)
# Tests with newer engines than this distribution's run if packaging/setup could download them.
DEBIAN13 := /var/cache/vswitch/debian13
SKIP = $(if $(LAB),$(SKIP_ROOT_ONLY)) $$([ -e $(DEBIAN13) ] || echo --skip with_docker_26) \
  $$(command -v dpkg-deb >/dev/null || echo --skip packages::) \
  $$(command -v dpkg-deb >/dev/null && [ -e $(DEBIAN13)-systemd ] || echo --skip systemd::)
# Tests of the gateway in which it does not matter whether sockets carry connections or the kernel alone, which is the default for
# root, or which choose that themselves. All others also run with sockets.
EITHER_WAY := in_kernel clients_in_kernel names resolution datagrams checksums crowds load::many load::closed
BY_SOCKETS := binary(suites) & test(/^gateway::/) $(foreach tests,$(EITHER_WAY),& !test(/^gateway::$(tests)/))
FUZZ_SECONDS ?= 60
SECONDS ?= 600

# Tests at once: many wait for other programs most of the time.
JOBS ?= $(shell echo $$(($$(nproc) * 4)))

# Traffic is tested with TAPs and each engine that works here, and with all other tests with the interfaces and the engine that a daemon
# chooses. These are enough for what depends on the length of frames only, and for tests that try each engine themselves.
TRAFFIC := traffic kill_switches vxlan_interop offloads impairments
ALL_TRAFFIC := binary(suites) & ($(patsubst %,test(/^%::/) |,$(TRAFFIC)) none()) & !test(/::(datagrams_of_many_sizes|long_transfers|datagrams_in_steps|each_flow_stays)/)

# In CI, random tests use the same cases in every run, so that a change is not refused for a case that it did not touch. All
# other runs draw new ones.
ifdef CI
export PROPTEST_RNG_SEED ?= 1
endif

.PHONY: help build demo test test-kernels docker-test book reference lint no-std audit bench bench-full bench-publish bench-cluster bench-fairness bench-captures bench-impairments soak fuzz install uninstall deb rpm tarball clean
.DEFAULT_GOAL := help

help: ## this list
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/  make \1\t\2/p' $(MAKEFILE_LIST) | expand -t 20

build: ## build vswitchd, its shim, vswitchctl and the plugins of container runtimes for use
	@packaging/setup build
	$(CARGO) build --locked --release -p vswitch

# Built quickly rather than fast: nothing here is measured.
demo: ## replay the guide: containers, networks and pings (a minute; the first time also three for the build)
	@packaging/setup demo
	@echo "building vswitchd and vswitchctl: about three minutes on two processors the first time, seconds later"
	@began=$$(date +%s) && $(CARGO) build --locked --profile demo -p vswitch && \
	echo "built in $$(($$(date +%s) - began)) s; the guide begins" && tests/demo/run $(CARGO_TARGET_DIR)/demo

# Built outside of the lab, which has no network, and run inside. Binaries and tests in one go: built apart, they would
# agree on different features of their dependencies and build those twice. An engine needs root. An ordinary user's own daemons
# need no lab: three of them are three hosts on this machine.
test: ## run every test
	@packaging/setup test $(if $(LAB),,docker newer)
	@$(if $(LAB),$(LAB) true)
	@$(MAKE) --no-print-directory test-programs
	@if $(CARGO) nextest --version >/dev/null 2>&1; then $(MAKE) --no-print-directory test-nextest; \
	else $(MAKE) --no-print-directory test-cargo; fi

.PHONY: test-programs test-nextest test-cargo
test-programs:
	$(CARGO) build --locked --workspace --bins --tests

# Every pass runs, even if an earlier one failed. `$(PASS) NAME COMMAND...` runs one, and `$(PASS)` alone reports them all.
PASSES := $(CARGO_TARGET_DIR)/passes
PASS := tests/pass $(PASSES)
NEXTEST = $(CARGO) nextest run --locked --offline --workspace -j $(JOBS) $(if $(CI),--profile ci)
CARGO_TEST = $(CARGO) test --locked --offline --workspace --no-fail-fast
# The engines that work here. If that cannot be found out, the pass with an engine of this name fails.
ENGINES = $$($(DEBUG)/engines || echo unknown)
OWN_DAEMONS = $(if $(LAB),$(PASS) "this user's own daemons" $(CARGO_TEST) --test suites rootless:: -- --ignored)

# rustdoc reads one library after the other, so the tests of traffic run meanwhile.
test-nextest:
	@rm -rf $(PASSES)
	@$(OWN_DAEMONS)
	@log=$(CARGO_TARGET_DIR)/doc-tests.log; $(PASS) documentation $(CARGO_TEST) --doc >"$$log" 2>&1 & \
	for engine in $(ENGINES); do \
	  VSWITCH_PORTS=tap VSWITCH_ENGINE=$$engine $(PASS) "traffic with $$engine" $(LAB) $(NEXTEST) -E '$(ALL_TRAFFIC)'; \
	done; \
	wait; cat "$$log"
	@[ -n "$(LAB)" ] || VSWITCH_TEST_ROOTLESS=yes $(PASS) "daemons of an ordinary user" \
	  $(NEXTEST) -E '$(ROOTLESS_SOME)' -- $(OTHERS_NAMESPACES)
	@[ -n "$(LAB)" ] || VSWITCH_GATEWAY=sockets $(PASS) "the gateway with sockets" $(NEXTEST) -E '$(BY_SOCKETS)'
	@$(PASS) "all tests" $(LAB) $(NEXTEST) -- $(SKIP)
	@$(PASS)

test-cargo:
	@rm -rf $(PASSES)
	@$(OWN_DAEMONS)
	@for engine in $(ENGINES); do \
	  VSWITCH_PORTS=tap VSWITCH_ENGINE=$$engine $(PASS) "traffic with $$engine" \
	    $(LAB) $(CARGO_TEST) --test suites -- $(addsuffix ::,$(TRAFFIC)); \
	done
	@[ -n "$(LAB)" ] || VSWITCH_GATEWAY=sockets $(PASS) "the gateway with sockets" \
	  $(CARGO_TEST) --test suites gateway:: -- $(addprefix --skip gateway::,$(EITHER_WAY))
	@$(PASS) fairness $(LAB) $(CARGO_TEST) --test suites fairness::
	@$(PASS) "all tests" $(LAB) $(CARGO_TEST) -- --skip fairness:: $(SKIP)
	@$(PASS)

test-rootless: ## run the tests of networks with daemons of an ordinary user, whom the tests make (root)
	@packaging/setup test docker
	$(CARGO) build --locked --workspace --bins --tests
	VSWITCH_TEST_ROOTLESS=yes $(CARGO) test --locked --offline --workspace --test suites \
	  -- $(addsuffix ::,$(ROOTLESS)) $(OTHERS_NAMESPACES)

docker-test: ## run only the tests with real Docker engines: this distribution's and Docker 26 (root)
	@packaging/setup test docker newer
	$(CARGO) build --locked --workspace --bins --tests
	$(CARGO) test --locked --workspace --test suites --test docker_newer with_docker -- $(SKIP)

# Each program of tests gets a virtual machine. Without KVM a single test takes minutes there.
test-kernels: ## run the tests of programs in the kernel on those of Debian 12 and 13 (root, KVM; downloads 180 MB)
	@packaging/setup test kernels
	$(CARGO) build --locked --workspace --bins --tests
	@for release in bookworm trixie; do \
	  CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER="$(CURDIR)/tests/kernels/run $$release" \
	    $(CARGO) test --locked --offline --workspace --lib --test suites -- in_kernel --test-threads 4 || exit 1; \
	done

book: ## build the manual as a website in target/book
	@packaging/setup book
	mdbook build docs --dest-dir $(CARGO_TARGET_DIR)/book

reference: ## regenerate the manual's reference pages from the code
	@packaging/setup test
	$(CARGO) build --locked --workspace --bins --tests
	VSWITCH_WRITE_TABLES=yes $(LAB) $(CARGO) test --locked --offline --workspace --test suites reference::

lint: ## formatting, clippy and documentation, warnings denied
	@packaging/setup lint
	$(CARGO) fmt --all --check
	$(if $(RUSTC_WORKSPACE_WRAPPER),,$(CARGO) clippy --locked --workspace --all-targets -- -D warnings)
	$(CARGO) metadata --locked --format-version 1 --manifest-path tests/fuzz/Cargo.toml >/dev/null
	$(if $(RUSTDOC),,RUSTDOCFLAGS=-Dwarnings $(CARGO) doc --locked --workspace --lib --no-deps)

# A target without an operating system would reject any use of std that #![no_std] let through by a dependency.
no-std: ## check that the vocabulary needs no operating system
	@packaging/setup build
	@if [ -d "$$(rustc --print sysroot)/lib/rustlib/wasm32-unknown-unknown" ]; then \
	  $(CARGO) check --locked -p vswitch-proto --target wasm32-unknown-unknown; \
	else \
	  grep -qx '#!\[no_std\]' proto/src/lib.rs && \
	  echo "wasm32 check skipped, the target is not installed; proto is #![no_std], so the compiler rejects std in it anyway"; \
	fi

audit: ## licences, sources and known vulnerabilities of the dependencies (needs the internet)
	@packaging/setup audit
	$(CARGO) deny --locked check

bench: ## measure beside the kernel and other switches and gateways (10 minutes)
	@packaging/setup bench
	$(CARGO) build --locked --release -p vswitch -p vswitch-perf
	$(LAB) $(RELEASE)/vswitch-perf run --suite quick --out bench-out $(BENCH_ARGS)

bench-full: ## measure every figure in docs/performance.md (about 30 minutes; some figures need root)
	@packaging/setup test bench
	$(CARGO) build --locked --release -p vswitch -p vswitch-perf
	$(LAB) $(RELEASE)/vswitch-perf run --suite full --out bench-out $(BENCH_ARGS)
	$(if $(LAB),,$(RELEASE)/vswitch-perf captures)
	$(if $(LAB),,$(RELEASE)/vswitch-perf impairments --rounds 2)

bench-publish: ## put the tables and charts of the last bench-full into docs/performance.md
	$(RELEASE)/vswitch-perf publish bench-out docs/performance.md

# No lab: loopback is enough, and the logs are to be on the real disk.
bench-cluster: ## measure the cluster's control plane: commits, a killed leader, 10,000 endpoints, 200 hosts (2 minutes)
	@packaging/setup build
	$(CARGO) build --locked --release -p vswitch-perf
	$(RELEASE)/vswitch-perf cluster --suite quick --out bench-out $(BENCH_ARGS)

bench-fairness: ## measure what one container at full power costs the others, on one host and on two (root, 4 minutes)
	@packaging/setup test
	$(CARGO) build --locked --release -p vswitch -p vswitch-perf -p vswitch-tests --bins
	$(RELEASE)/vswitch-perf fairness $(BENCH_ARGS)

bench-captures: ## measure what a capture costs the containers in it (root, a minute)
	@packaging/setup test
	$(CARGO) build --locked --release -p vswitch -p vswitch-perf -p vswitch-tests --bins
	$(RELEASE)/vswitch-perf captures $(BENCH_ARGS)

bench-impairments: ## measure delays, rates and losses that are asked for and achieved, and 100 slow links (root, 8 minutes)
	@packaging/setup test bench
	$(CARGO) build --locked --release -p vswitch -p vswitch-perf -p vswitch-tests --bins
	$(RELEASE)/vswitch-perf impairments $(BENCH_ARGS)

# The simulator runs alone, so that its time is not the traffic's.
soak: ## mixed traffic with each engine, power cuts and the cluster's simulator for SECONDS (600) each, and every size and offload
	@packaging/setup test
	$(CARGO) build --locked --release --workspace --bins
	SOAK_SECONDS=$(SECONDS) $(LAB) $(CARGO) test --locked --offline --release -p vswitch-tests \
	  --test suites soak_ -- --ignored --nocapture --test-threads 1 --skip simulator::
	SOAK_SECONDS=$(SECONDS) $(CARGO) test --locked --release -p vswitch-tests --test suites soak_simulator \
	  -- --ignored --nocapture

# What it finds on its way stays out of the corpus that is kept, which is small on purpose.
fuzz: ## fuzz each target for FUZZ_SECONDS (needs nightly Rust and cargo-fuzz)
	@packaging/setup build
	@$(CARGO) +nightly fuzz --version >/dev/null 2>&1 || { \
	  echo "fuzzing needs: rustup toolchain install nightly && cargo install cargo-fuzz" >&2; exit 1; }
	@for target in $$(cd tests/fuzz && $(CARGO) +nightly fuzz list --fuzz-dir .); do \
	  echo "fuzz $$target for $(FUZZ_SECONDS) s"; \
	  found="$$CARGO_TARGET_DIR/fuzz-corpus/$$target"; mkdir -p "$$found"; \
	  (cd tests/fuzz && $(CARGO) +nightly fuzz run --fuzz-dir . $$target "$$found" corpus/$$target -- \
	    -max_total_time=$(FUZZ_SECONDS)) || exit 1; \
	done

# Root may have no Rust, so with sudo only what is there already is installed.
install: ## install what `make build` has built, also with sudo (PREFIX, DESTDIR)
	@[ -x "$(PROGRAMS)/vswitchd" ] || [ -n "$$SUDO_USER" ] || $(MAKE) --no-print-directory build
	@packaging/install "$(PROGRAMS)" "$(DESTDIR)" "$(PREFIX)" "$(UNITDIR)"

uninstall: ## stop the service, and remove what install put in place
	@packaging/uninstall "$(DESTDIR)" "$(PREFIX)" "$(UNITDIR)"

deb: ## make packages for Debian and Ubuntu in target/packages
	@packaging/setup deb
	@[ "$(PROGRAMS)" != "$(RELEASE)" ] || $(MAKE) --no-print-directory build
	@made=$$(packaging/package deb "$(PROGRAMS)" "$(PACKAGES)") && echo "$$made" && \
	  { ! command -v lintian >/dev/null || lintian --allow-root --fail-on error $$made; }

rpm: ## make packages for Fedora, openSUSE and others with rpm
	@packaging/setup rpm
	@[ "$(PROGRAMS)" != "$(RELEASE)" ] || $(MAKE) --no-print-directory build
	@packaging/package rpm "$(PROGRAMS)" "$(PACKAGES)"

tarball: ## make an archive with static programs, for every distribution
	@packaging/setup build static
	$(CARGO) build --locked --release --target $(MUSL) -p vswitch
	@packaging/package tarball "$(CARGO_TARGET_DIR)/$(MUSL)/release" "$(PACKAGES)"

clean: ## remove everything that was built
	$(CARGO) clean
