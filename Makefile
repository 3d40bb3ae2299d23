# The tasks of the project. `make help` lists them, and CONTRIBUTING.md explains them.
#
# Each target installs what it needs, and ends with `result: pass …` or `result: fail …` and a matching exit code.

MAKEFLAGS += --no-print-directory
# A `$` in a pattern must reach the scripts.
override ONLY := $(value ONLY)
export ONLY
.DEFAULT_GOAL := help
.NOTPARALLEL:
.PHONY: help setup demo install up up-local quick test tests format check gate nightly fuzz coverage bench bless release-check release

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' Makefile

setup: ## install what is missing, and build the console's verifier; then cargo and rust-analyzer work
	@bash -c '. scripts/steps.sh; begin setup; step verifier sh scripts/wasm.sh; finish'

demo: ## run a local cluster and show it at work (DEMO_EXIT=1: end after the last step)
	@bash scripts/demo.sh

install: ## copy the demo's unoptimised binary to /usr/local/bin (PROFILE=release: the fast one; PREFIX=directory)
	@bash scripts/install.sh

up: ## start four nodes, Apache Kafka and a protected web server in containers
	docker compose up --wait
	docker compose run --rm cli status --hello

up-local: ## run that cluster without containers and Grafana, until Ctrl-C (PROFILE=dev: with the demo's binary)
	@bash scripts/up-local.sh

quick: ## after every edit: run the repository's lints and the fast tests of the changed crates (BASE=HEAD)
	@bash scripts/quick.sh

test: ## run the tests that need only Rust (ONLY=pattern: any other tests; LIST=1 FULL=1 SEED=7)
	@bash scripts/test.sh

# Without this target, make would find the directory `tests`, do nothing and report success.
tests: test

format: ## format Rust, JavaScript and Python
	@sh scripts/setup.sh lints python npm && bash -c '. scripts/env.sh; . scripts/check.sh; format_all'

check: ## check format, clippy, documentation, alert rules, workflows and supply chain
	@bash scripts/check.sh

gate: ## before every landing: check, test, and meet more clusters, Python, Kafka, a browser and nftables
	@$(MAKE) test PROFILE=gate

nightly: ## run the tests at full size with the seed of the day, for hours; an interrupted run resumes (ONLY=pattern)
	@bash scripts/nightly.sh nightly

fuzz: ## fuzz the executor with coverage guidance (MINUTES=30)
	@bash scripts/fuzz.sh

coverage: ## report the line coverage of each crate (PACKAGE=cybermesh-consensus)
	@bash scripts/coverage.sh

bench: ## run the benchmarks (ONLY='counts speed' ARGS=…)
	@bash scripts/bench.sh

bless: ## regenerate the generated pages, and add new cases to the vectors
	@bash scripts/bless.sh

release-check: ## before a tag: run the soaks and benchmarks, and compare two builds; an interrupted run resumes
	@bash scripts/nightly.sh release-check

release: ## write the packages, the archives, the image, the chart, the wheel and their checksums to dist/ (DIST=directory; Debian)
	@bash deploy/release/release.sh
