# All commands only write to this folder. They create .venv/, .venv-sam/, .aws-sam/, dist/ and target/.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
# cargo and pytest already use all cores.
.NOTPARALLEL:

# Always use the same packages and targets. Otherwise cargo may enable other features, and compile the SDKs again.
CARGO_FLAGS := --locked --workspace --tests
FUNCTIONS := converge audit restore
PYTHON := .venv/bin/python
# pip doesn't compile the packages. If Python couldn't keep its byte code either, each test process would compile moto again.
unexport PYTHONDONTWRITEBYTECODE
# SAM has its own virtual environment, because it needs other versions than the emulated AWS. It must not send
# telemetry, and needs a Region.
SAM_ENVIRONMENT := SAM_CLI_TELEMETRY=0 AWS_DEFAULT_REGION=eu-west-2 PATH="$(CURDIR)/.venv-sam/bin:$$PATH"

# These two compile the SDKs faster, unless you have a wrapper of your own, such as sccache.
CONFIGURED_WRAPPER := $(shell grep -sE '^ *(build\.)?rustc-wrapper' "$${CARGO_HOME:-$$HOME/.cargo}"/config{,.toml})
ifeq ($(origin RUSTC_WRAPPER)$(CARGO_BUILD_RUSTC_WRAPPER)$(CONFIGURED_WRAPPER),undefined)
demo test: export RUSTC_WRAPPER := $(CURDIR)/.cargo/rustc-wrapper
endif

.PHONY: help
help: ## List these targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "%-10s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: demo
demo: ## Lose a cluster's etcd and restore it, on an emulated AWS; no account needed
	@cargo build --locked --workspace --bins & nice $(MAKE) --silent .venv/installed; wait $$!
	@$(PYTHON) tests/demo.py

.PHONY: test
test: ## Run all tests
	@# The largest crate only needs one core, so the Python packages can be installed meanwhile.
	cargo build $(CARGO_FLAGS) --bins & nice $(MAKE) --no-print-directory .venv/installed .venv-sam/installed; wait $$!
	cargo test $(CARGO_FLAGS) --quiet
	$(PYTHON) -m pytest -q -n auto --maxprocesses 8 tests

.PHONY: bench
bench: .venv/installed ## Compare the speed with boto3, Terraform and etcdctl; ONLY=restore SIZE=8GiB runs one part
	cargo build --locked --release --workspace --bins
	SIZE=$(SIZE) $(PYTHON) tests/bench.py $(ONLY)

.PHONY: lint
lint: .venv/installed .venv-sam/installed ## Check format, Rust code, the template, and links in the documentation
	cargo fmt --all --check
	cargo clippy $(CARGO_FLAGS) --bins -- -D warnings
	$(SAM_ENVIRONMENT) sam validate --lint
	$(PYTHON) tests/links.py

.PHONY: reference
reference: ## Write the help of the command to docs/reference.md
	cargo build $(CARGO_FLAGS) --bins
	{ sed '/^<!-- Begin of/q' docs/reference.md; target/debug/etcd-backup help-markdown; \
	  sed -n '/^<!-- End of/,$$p' docs/reference.md; } > target/reference.md
	mv target/reference.md docs/reference.md

.PHONY: package
package: .venv-sam/installed ## Build the archive of a release, dist/etcd-backup.tar.gz
	@# These are large, and nothing else needs them.
	.venv-sam/bin/python -m pip install --quiet --disable-pip-version-check cargo-lambda==1.9.2 ziglang==0.17.1
	$(SAM_ENVIRONMENT) cargo lambda build --locked --release --x86-64 --output-format zip $(FUNCTIONS:%=--bin %)
	$(SAM_ENVIRONMENT) python deployment/package.py

.PHONY: clean
clean: ## Delete everything that was built or installed
	cargo clean
	rm -rf .venv .venv-sam .aws-sam dist

.venv/installed: tests/requirements.txt
.venv-sam/installed: tests/template_requirements.txt

# The file `installed` is created last, so that an interrupted installation is repeated.
%/installed:
	@python3 -m venv $*
	@$*/bin/python -m pip install --quiet --no-compile --disable-pip-version-check --requirement $<
	@touch $@
