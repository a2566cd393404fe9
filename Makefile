# All commands only write to this folder. They create .venv/, .venv-sam/, .aws-sam/, .ruff_cache/, dist/ and target/.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
# cargo and pytest already use all cores.
.NOTPARALLEL:

# Always use the same packages and targets. Otherwise cargo may enable other features, and compile the SDKs again.
CARGO_FLAGS := --locked --workspace --tests
FUNCTIONS := converge audit restore
PYTHON := .venv/bin/python
# A distribution's Python is built with optimizations, and needs a third less time than pyenv's.
BASE_PYTHON = $(shell /usr/bin/python3 -c 'import ensurepip, tomllib; print("/usr/bin/python3")' 2>/dev/null || echo python3)
PIP := $(PYTHON) -m pip --disable-pip-version-check
# Installs packages in the environment $(1). uv is much faster than pip, but doesn't know pip's settings.
install = if $(PIP) config list | grep -E 'index|proxy' >/dev/null; then $(PIP) --python $(1) install --quiet --no-compile $(2); \
  else .venv/bin/uv pip install --quiet --no-cache --system-certs --python $(1) $(2); fi
# The packages aren't compiled. If Python couldn't keep its byte code, each test process would compile moto again.
unexport PYTHONDONTWRITEBYTECODE
# SAM has its own virtual environment, because it needs other versions than the emulated AWS. It must not send
# telemetry, and needs a Region.
SAM_ENVIRONMENT := SAM_CLI_TELEMETRY=0 AWS_DEFAULT_REGION=eu-west-2 PATH="$(CURDIR)/.venv-sam/bin:$$PATH"

# These two compile the SDKs faster, unless you have a wrapper of your own, such as sccache.
CONFIGURED_WRAPPER := $(shell grep -sE '^ *(build\.)?rustc-wrapper' "$${CARGO_HOME:-$$HOME/.cargo}"/config{,.toml})
ifeq ($(origin RUSTC_WRAPPER)$(CARGO_BUILD_RUSTC_WRAPPER)$(CONFIGURED_WRAPPER),undefined)
demo playground picture test reference: export RUSTC_WRAPPER := $(CURDIR)/.cargo/rustc-wrapper
demo playground picture test reference: stale-sdks
endif

.PHONY: stale-sdks
stale-sdks:
	@python3 .cargo/trim_sdk.py

.PHONY: help
help: ## List these targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "%-10s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: demo playground picture
demo: ## Lose a cluster's etcd and a namespace, and get both back, on an emulated AWS; no account needed
playground: ## Do the same by hand, in a shell
picture: ## Draw the README's picture, docs/restore.svg, from the output of a restore
demo playground picture:
	@cargo build --locked --workspace --bins & nice $(MAKE) --silent .venv/installed; wait $$!
	@PYTHONPATH=tests $(PYTHON) tests/demo/$@.py

.PHONY: test
test: ## Run the tests; the slowest ones only with ETCD_BACKUP_NO_SKIPS=1, as in CI
	@# The largest crate only needs one core, so the Python packages can be installed meanwhile.
	cargo build $(CARGO_FLAGS) --bins & nice $(MAKE) --no-print-directory .venv/installed .venv-sam/installed; wait $$!
	cargo test $(CARGO_FLAGS) --quiet
	@# One more process than cores, because tests also wait for real servers.
	$(PYTHON) -m pytest -q -n $$(($$(nproc) + 1)) --maxprocesses 8 --dist worksteal tests

.PHONY: bench
bench: .venv/installed ## Compare the speed with boto3, Terraform and etcdctl; ONLY=restore SIZE=8GiB runs one part
	cargo build --locked --release --workspace --bins
	SIZE=$(SIZE) PYTHONPATH=tests $(PYTHON) tests/bench/bench.py $(ONLY)

.PHONY: lint
lint: .venv/installed .venv-sam/installed ## Check format, Rust and Python code, the template, and links in the documentation
	cargo fmt --all --check
	cargo clippy $(CARGO_FLAGS) --bins -- -D warnings
	RUSTDOCFLAGS='-D warnings' cargo doc --locked --no-deps --workspace --document-private-items
	.venv/bin/ruff format --check .
	.venv/bin/ruff check .
	$(SAM_ENVIRONMENT) sam validate --lint
	$(PYTHON) tests/docs/links.py

.PHONY: reference
reference: ## Write the help of the command to docs/reference.md
	cargo build $(CARGO_FLAGS) --bins
	{ sed '/^<!-- Begin of/q' docs/reference.md; target/debug/etcd-backup help-markdown; \
	  sed -n '/^<!-- End of/,$$p' docs/reference.md; } > target/reference.md
	mv target/reference.md docs/reference.md

.PHONY: package
package: .venv-sam/installed ## Build the stack's archive and the command for Linux on x86-64, in dist/
	@# These are large, and nothing else needs them.
	@$(call install,.venv-sam,cargo-lambda==1.9.2 ziglang==0.17.1)
	$(SAM_ENVIRONMENT) cargo lambda build --locked --release --x86-64 --output-format zip $(FUNCTIONS:%=--bin %) --bin etcd-backup
	$(SAM_ENVIRONMENT) python deployment/package.py

.PHONY: clean
clean: ## Delete everything that was built or installed
	cargo clean
	rm -rf .venv .venv-sam .aws-sam .ruff_cache dist

.venv/installed: tests/requirements.txt
.venv-sam/installed: tests/template_requirements.txt

.venv/bin/uv:
	@$(BASE_PYTHON) -m venv --clear .venv
	@$(PIP) install --quiet uv==0.13.15

# The file `installed` is created last, so that an interrupted installation is repeated.
%/installed: | .venv/bin/uv
	@test -d $* || $(PYTHON) -m venv --without-pip $*
	@$(call install,$*,--requirement $<)
	@touch $@
