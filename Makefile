# The tasks of the project. `make help` lists them.
#
# Each target runs `setup` first and ends with one line, `result: pass …` or `result: fail …`, and a matching exit code.
# The targets for containers only call `docker compose`.
# The demo ends with `verified: …`. Compiler flags belong only in .cargo/config.toml, because a changed flag rebuilds
# every C++ library.

export CARGO_TARGET_DIR := $(shell . ./scripts/env.sh && echo "$$CARGO_TARGET_DIR")
export CYBERMESH_CACHE := $(shell . ./scripts/env.sh && echo "$$CYBERMESH_CACHE")
LOCKED := $(if $(CI),--locked)
LONG_FIXTURES := nextest run -p cybermesh-fixtures --test fixtures --profile long

MAKEFLAGS += --no-print-directory
.DEFAULT_GOAL := help
.NOTPARALLEL:
.PHONY: help setup warm quick test gate nightly coverage check demo install bless sim faults model crash costs counts speed bench mutate mutants fuzz sizes differential effects \
    conditions cluster hosts enforce detectors guides kafka keycloak openapi console forward up up-local down logs image release stored-chain reproducible packages chart

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-13s %s\n", $$1, $$2 }' Makefile

setup: ## install missing packages and tools (Debian, Ubuntu; with or without sudo)
	@sh scripts/setup.sh && sh scripts/tool.sh nextest && echo 'result: pass setup' || { echo 'result: fail setup'; exit 1; }

warm: ## compile everything once, so that the next target starts at once
	@bash scripts/run.sh warm cargo build --workspace --all-targets $(LOCKED)

quick: ## after every edit: run the lints and the fast tests of the changed crates (BASE=HEAD)
	@bash scripts/quick.sh

test: ## before every landing: run the Rust, Python and Go tests that need no server
	@bash scripts/test.sh

gate: ## run everything that decides whether a change lands
	@.ci/run

nightly: ## run all other tests at full length, for many hours (TARGETS='sim kafka')
	@bash scripts/nightly.sh

coverage: ## report the line coverage of each crate (PACKAGE=cybermesh-consensus)
	@bash scripts/coverage.sh

check: ## check format, lints, documentation, repository rules and supply chain
	@bash scripts/check.sh

demo: ## run a local cluster and show it at work (DEMO_EXIT=1: without waiting for a key)
	@bash scripts/demo.sh

install: ## put the program into /usr/local/bin; takes seconds after `make demo` (PROFILE=release PREFIX=/usr/local)
	@bash scripts/install.sh

release: ## write the packages, the archives, the image, the wheel and their checksums to dist/ (DIST=folder BINARIES=folder; Debian)
	@bash scripts/release.sh

stored-chain: ## add a small chain of this release to the fixtures, which all later programs must read
	@bash scripts/store-chain.sh

reproducible: ## check that a build in other folders gives the same programs (PACKAGES=cybermesh-agent)
	@bash scripts/reproducible.sh

packages: ## test a release with lintian and systemd-analyze, and install, upgrade and purge it in a chroot (BINARIES=folder; Debian, root)
	@bash scripts/test-packages.sh

chart: ## lint and validate the Helm chart, and run its pods in namespaces (BINARIES=folder; Helm or Go, root)
	@bash scripts/chart.sh

up: ## start four nodes, Apache Kafka, Prometheus and Grafana in containers
	docker compose up --wait
	docker compose run --rm cli hello

up-local: ## run that cluster without containers and Grafana, until Ctrl-C (Java 17, Maven)
	@bash scripts/up-local.sh

down: ## stop the containers and keep their data (ALL=1: removes it)
	docker compose down --remove-orphans $(if $(ALL),--volumes)

image: ## build the container image
	docker compose build

logs: ## show the logs of the containers
	docker compose logs --tail 20

bless: ## regenerate vectors and golden roots after an intended change of bytes or rules
	@bash scripts/bless.sh

sim: ## run every plan of the simulator (SEEDS=10 LARGE=1 DEPTH=1)
	@bash scripts/sim.sh

faults: ## check that the simulator finds each planted fault (SEEDS=16)
	@bash scripts/run.sh faults cargo run -q -p cybermesh-sim $(LOCKED) -- faults --seeds $(or $(SEEDS),16)

model: ## model-check the consensus core to a bounded depth (DEEP=1: further)
	@bash scripts/run.sh model cargo run -q -p cybermesh-model $(LOCKED) -- $(if $(DEEP),--deep)

crash: ## test the stores with kills and power cuts (KILLS=60, CUTS=20)
	@bash scripts/crash.sh

cluster: ## test four real validators with kills under load, lost disks and governance (KILLS=60 EVENTS=100000 ROUNDS=20 SCENARIOS=join)
	@bash scripts/scenarios.sh cluster

hosts: ## test four to seven validators in network namespaces, with splits, loss, delay and moves (SCENARIOS=bridge SHORT=1; Linux)
	@bash scripts/scenarios.sh hosts

enforce: ## test that agents and stock programs drop packets, and measure the agent (SCENARIOS=drop SHORT=1; Linux, Java 17, Maven)
	@bash scripts/scenarios.sh enforce

detectors: ## test that real Suricata, sshd, fail2ban and CrowdSec get an attacker blocked (SCENARIOS=suricata; Debian 12)
	@bash scripts/scenarios.sh detectors

guides: ## run the commands of the README, the start page and the main guides (Linux)
	@bash scripts/guides.sh

kafka: ## test four validators and Apache Kafka with kills under load (KILLS=100 EVENTS=100000; Java 17, Maven)
	@bash scripts/scenarios.sh kafka

keycloak: ## test logins, key rotation and forged tokens against Keycloak (Java 17, Maven)
	@bash scripts/keycloak.sh

openapi: ## test the HTTP API with a client generated from its OpenAPI document, and with Schemathesis
	@bash scripts/openapi.sh

console: ## test the console in Chromium against four real validators (MINUTES=10 SCENARIOS=proofs SHORT=1; Node.js 20)
	@bash scripts/console.sh

forward: ## test the forwarder and the gateway against Redis, PostgreSQL, Kafka, rsyslog and moto (SCENARIOS=kills SHORT=1; Java 17, Maven)
	@bash scripts/forward.sh

costs: ## writes docs/internals/consensus-costs.md: messages, bytes, signatures and delays of a decision
	@bash scripts/run.sh costs cargo run -q -p cybermesh-sim $(LOCKED) -- costs --write

effects: ## compare the Rust and Python implementations of the effects (SEEDS=8 EVENTS=3000)
	@bash scripts/effects.sh

conditions: ## compare random conditions of policies with the CEL runtime of Google (CONDITIONS=100000 SEED=1)
	@bash scripts/conditions.sh

counts: ## count and time the work of one replica for each event (ARGS='--subjects zipf:1000000')
	@bash scripts/run.sh counts cargo run -q --release -p cybermesh-counts $(LOCKED) -- $(ARGS)

speed: ## measure latency, blocks, CPU time and the highest rate of four replicas (STORED=1000000; BASE=program: compare)
	@bash scripts/speed.sh

bench: ## run all benchmarks (EVENTS=100000 stored before the stores are measured again)
	@bash scripts/bench.sh

mutate: ## test the verifiers with bit flips and forged receipts, at full length
	@CYBERMESH_FULL=1 bash scripts/run.sh mutate $(LONG_FIXTURES) -E 'test(/^(mutation|forgeries)::/)'

mutants: ## remove each rule of the Python verifier once, and check that a vector fails
	@bash scripts/mutants.sh

fuzz: ## fuzz every decoder and verifier (EVENTS=1000000)
	@CYBERMESH_FUZZ=$(or $(EVENTS),1000000) bash scripts/run.sh fuzz $(LONG_FIXTURES) -E 'test(/^fuzz::/)'

sizes: ## print the sizes of receipts for 4, 7 and 31 validators and 0, 1 and 10 epoch changes
	@bash scripts/run.sh sizes cargo run -q -p cybermesh-fixtures --bin sizes $(LOCKED)

differential: ## compare our trees and signatures with other libraries, at full length
	@CYBERMESH_FULL=1 bash scripts/run.sh differential $(LONG_FIXTURES) -E 'test(/^differential::/)'
