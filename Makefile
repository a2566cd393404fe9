# All commands but `acceptance` only write to this folder. They create .venv/, .venv-*/, .aws-sam/, .ruff_cache/, dist/ and target/.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
# cargo and pytest already use all cores.
.NOTPARALLEL:

FUNCTIONS := converge audit restore
PYTHON := .venv/bin/python
# The Python files that mypy checks.
TYPED := $(addprefix tools/bench/,breadth.py measuring.py scale.py) $(addprefix tests/harness/,capacity.py costs.py emulated_aws/s3_reads.py kops_backups.py large_account.py trashcans.py)
# A distribution's Python is built with optimizations, and needs a third less time than pyenv's.
BASE_PYTHON ?= $(shell /usr/bin/python3 -c 'import ensurepip, tomllib; print("/usr/bin/python3")' 2>/dev/null || echo python3)
PIP := $(PYTHON) -m pip --disable-pip-version-check
# Installs packages in the environment $(1). uv is much faster than pip, but doesn't know pip's settings.
install = if $(PIP) config list | grep -E 'index|proxy' >/dev/null; then $(PIP) --python $(1) install --quiet --no-compile $(2); \
  else .venv/bin/uv pip install --quiet --no-cache --system-certs --python $(1) $(2); fi
# The packages aren't compiled. If Python couldn't keep its byte code, each test process would compile moto again.
unexport PYTHONDONTWRITEBYTECODE
# SAM has its own virtual environment, because it needs other versions than the emulated AWS. It must not send
# telemetry, and needs a Region.
SAM_ENVIRONMENT := SAM_CLI_TELEMETRY=0 AWS_DEFAULT_REGION=eu-west-2 PATH="$(CURDIR)/.venv-sam/bin:$$PATH"

.PHONY: help
help: ## List these targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "%-10s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: demo playground picture
demo: ## Lose a cluster's etcd and a namespace, and get both back, on an emulated AWS; no account needed
playground: ## Do the same by hand, in a shell
picture: ## Draw the README's picture, docs/restore.svg, from the output of a restore
demo playground picture: .venv/installed
	@echo "Building the programs. The first build takes some minutes, because it compiles AWS's SDKs."
	@cargo build --locked
	@PYTHONPATH=tests $(PYTHON) tools/demo/$@.py

# The budget of calls to the emulated AWS. See tests/README.md.
CALLS_MAX := 1165000

.PHONY: test test-all
test: PYTEST_FLAGS := -m 'not slow'
test: ## Before a commit: the usual case of every feature. While you edit: cargo test
test-all: PYTEST_FLAGS := --calls-max $(CALLS_MAX)
test-all: ## In CI: also the slow tests
test test-all: .venv/installed .venv-sam/installed
	cargo build --locked --all-targets
	cargo test --locked --quiet
	$(PYTHON) -m pytest -q -rfEs -n $$(nproc) --maxprocesses 8 --dist worksteal $(PYTEST_FLAGS) tests

.PHONY: bench
bench: .venv/installed ## Compare the speed with boto3, Terraform and etcdctl; ONLY=restore SIZE=8GiB runs one part
	cargo build --locked --release
	SIZE=$(SIZE) BEFORE=$(BEFORE) ACCOUNT=$(ACCOUNT) PYTHONPATH=tests $(PYTHON) tools/bench/bench.py $(ONLY)

.PHONY: acceptance
acceptance: .venv/installed ## Destroy and restore a throwaway cluster in a real account; needs CLUSTER=name ACCOUNT=id
	@$(PYTHON) tools/acceptance/acceptance.py "$${CLUSTER-}" "$${ACCOUNT-}"

.PHONY: lint
lint: .venv/installed .venv-sam/installed .venv-checkov/installed ## Check format, Rust and Python code, the template, and links in the documentation
	cargo fmt --all --check
	.venv/bin/ruff format --check .
	.venv/bin/ruff check .
	MYPYPATH=tests:tools/bench .venv/bin/mypy --strict --follow-imports=silent --ignore-missing-imports --cache-dir=target/mypy $(TYPED)
	@mkdir -p target
	$(SAM_ENVIRONMENT) python deployment/package.py --template >target/template.json
	$(SAM_ENVIRONMENT) cfn-lint template.yaml target/template.json deployment/replica.yaml
	.venv-checkov/bin/checkov --skip-download --quiet --compact --framework cloudformation terraform \
	  --file template.yaml target/template.json deployment/replica.yaml deployment/terraform/main.tf
	$(PYTHON) tests/docs/links.py
	.venv-sam/bin/zizmor --offline --quiet .github
	@# These come last, because they lock target/. In CI, the tests have begun by then.
	cargo clippy --locked --all-targets -- -D warnings
	RUSTDOCFLAGS='-D warnings' cargo doc --locked --no-deps --workspace --document-private-items

.PHONY: docs
docs: .venv/installed ## Write the real output of the commands to the pages
	cargo build --locked
	UPDATE_SNAPSHOTS=1 $(PYTHON) -m pytest -q -rs tests/docs/test_output.py

.PHONY: package
package: .venv-sam/installed ## Build the stack's archive and the CLI for Linux on x86-64, in dist/
	@# These are large, and nothing else needs them.
	@$(call install,.venv-sam,cargo-lambda==1.9.2 ziglang==0.17.1)
	$(SAM_ENVIRONMENT) cargo lambda build --locked --release --x86-64 --output-format zip $(FUNCTIONS:%=--bin %) --bin etcd-backup
	$(SAM_ENVIRONMENT) python deployment/package.py

.PHONY: clean
clean: ## Delete everything that was built or installed
	cargo clean
	rm -rf .venv .venv-sam .venv-checkov .aws-sam .ruff_cache dist

.venv/installed: tests/requirements.txt
.venv-sam/installed: tests/template_requirements.txt
.venv-checkov/installed: tests/checkov_requirements.txt

.venv/bin/uv:
	@$(BASE_PYTHON) -m venv --clear .venv
	@$(PIP) install --quiet uv==0.14.1

# The file `installed` is created last, so that an interrupted installation is repeated.
%/installed: | .venv/bin/uv
	@test -d $* || $(PYTHON) -m venv --without-pip $*
	@$(call install,$*,--requirement $<)
	@touch $@
