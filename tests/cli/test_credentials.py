"""Tests that the command signs as the same identity as the AWS CLI, and what it says if it can't reach AWS."""

import itertools
import os
import re
import ssl
import subprocess
import threading
from contextlib import contextmanager
from datetime import datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest import mock

import botocore.session
import pytest
from botocore.exceptions import BotoCoreError, ClientError
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from harness.etcd import free_port
from harness.lambda_runtime import _one_certificate, binary
from harness.programs import require

CONFIG = """
[default]
aws_access_key_id = OFTHEDEFAULT
aws_secret_access_key = secret
[profile staging]
aws_access_key_id = OFSTAGING
aws_secret_access_key = secret
[profile only-region]
region = eu-west-2
[profile role]
role_arn = arn:aws:iam::123456789012:role/admin
source_profile = staging
[profile mfa]
role_arn = arn:aws:iam::123456789012:role/admin
source_profile = staging
mfa_serial = arn:aws:iam::123456789012:mfa/me
[profile after-mfa]
role_arn = arn:aws:iam::123456789012:role/other
source_profile = mfa
"""
ASSUMED = """<AssumeRoleResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/"><AssumeRoleResult><Credentials>
<AccessKeyId>ROLE{}</AccessKeyId><SecretAccessKey>secret</SecretAccessKey><SessionToken>token</SessionToken>
<Expiration>2099-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleResult></AssumeRoleResponse>"""
EXPORTED = {"AWS_ACCESS_KEY_ID": "EXPORTED", "AWS_SECRET_ACCESS_KEY": "secret"}
LIST = ["list", "k8s.mycompany.tld"]


class Handler(BaseHTTPRequestHandler):
    """Lets everybody assume a role. Notes who has signed any other call, and denies it."""

    def do_POST(self):
        key = re.search(r"Credential=(\w+)/", self.headers["Authorization"])[1]
        if b"Action=AssumeRole" in self.rfile.read(int(self.headers["Content-Length"])):
            status, body = 200, ASSUMED.format(key)
        else:
            self.server.signers.append(key)
            status, body = 403, "<ErrorResponse><Error><Code>AccessDenied</Code></Error></ErrorResponse>"
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


@contextmanager
def serving(tls=None):
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.signers = []
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


@pytest.fixture
def server():
    with serving() as server:
        yield server


@pytest.fixture
def variables(server, tmp_path):
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws/config").write_text(CONFIG)
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "KOPS_"))},
        "HOME": str(tmp_path),
        "AWS_DEFAULT_REGION": "eu-west-2",
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}",
        "AWS_EC2_METADATA_DISABLED": "true",
        "SSL_CERT_FILE": _one_certificate().name,
    }


def run(line, variables, profile=None):
    """Returns the error."""
    line = [*line, *(["--profile", profile] if profile else [])]
    done = subprocess.run(line, env=variables, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert done.returncode, done
    return done.stderr


def command(variables, profile=None):
    return run([binary("etcd-backup"), *LIST], variables, profile)


def aws_cli(variables, profile):
    run(["aws", "sts", "get-caller-identity"], variables, profile)


def library_of_aws_cli(variables, profile):
    """The AWS CLI only passes `--profile` on to botocore, and takes much longer to start."""
    with mock.patch.dict(os.environ, variables, clear=True), pytest.raises((BotoCoreError, ClientError)):
        session = botocore.session.Session(profile=profile)
        session.register_component("data_loader", LOADER)
        session.create_client("sts").get_caller_identity()


LOADER = botocore.loaders.Loader()


def compare(other, server, variables, keys, of_environment, options):
    """Returns all identities that have signed. None is a refusal."""

    def signer(program, *arguments):
        server.signers.clear()
        program(*arguments)
        [one] = set(server.signers) or [None]
        return one

    seen = set()
    for exported, named, option in itertools.product(keys, of_environment, options):
        arguments = variables | exported | named, option
        expected = signer(other, *arguments)
        assert signer(command, *arguments) == expected, (exported, named, option)
        seen.add(expected)
    return seen


@pytest.mark.slow
def test_it_signs_like_the_library_of_the_aws_cli_in_all_combinations(server, variables):
    names = ["staging", "stagign", "only-region", "role"]
    of_environment = [{}, {"AWS_DEFAULT_PROFILE": "staging"}, *({"AWS_PROFILE": name} for name in [*names, ""])]
    keys = [{}, EXPORTED, {"AWS_ACCESS_KEY_ID": "HALF"}]
    seen = compare(library_of_aws_cli, server, variables, keys, of_environment, [None, "default", *names])
    assert seen == {None, "EXPORTED", "OFTHEDEFAULT", "OFSTAGING", "ROLEOFSTAGING"}


@pytest.mark.slow
def test_with_exported_keys_it_signs_like_the_aws_cli(server, variables):
    require("aws")
    of_environment = [{}, {"AWS_PROFILE": "staging"}, {"AWS_PROFILE": "stagign"}]
    seen = compare(aws_cli, server, variables, [EXPORTED], of_environment, [None, "staging", "stagign"])
    assert seen == {None, "EXPORTED", "OFSTAGING"}


def test_a_mistyped_profile_is_named_with_those_that_exist(variables):
    del variables["AWS_DEFAULT_REGION"]
    assert re.search('"stagign" doesn\'t exist.*staging', command(variables | EXPORTED, "stagign"), re.DOTALL)


@pytest.mark.parametrize("profile", ["mfa", "after-mfa"])
def test_for_mfa_it_offers_to_export_the_credentials(server, variables, profile):
    for error in command(variables, profile), command(variables | {"AWS_PROFILE": profile}):
        assert f"aws configure export-credentials --format env --profile {profile}" in error and "sso" not in error
    command(variables | EXPORTED | {"AWS_PROFILE": profile})
    assert server.signers == ["EXPORTED"]


def test_a_refused_connection_is_one_sentence(variables):
    error = command(variables | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{free_port()}"})
    sentence = (
        r"Error: lambda:InvokeFunction failed: There is no connection to AWS: Connection refused \(os error \d+\)\."
    )
    # On a busy machine, a line of progress comes first.
    error = re.sub(r"^Listing the backups.*\n", "", error)
    assert re.fullmatch(f"{sentence} More: etcd-backup explain AwsError", " ".join(error.split()))


def test_behind_a_proxy_that_opens_tls_the_error_names_a_variable_that_helps(variables, tmp_path):
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=proxy")
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, datetime(2020, 1, 1), datetime(2099, 1, 1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem, bundle, secret = serialization.Encoding.PEM, tmp_path / "bundle.pem", tmp_path / "key.pem"
    bundle.write_bytes(certificate.public_bytes(pem))
    secret.write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(bundle, secret)
    with serving(tls) as proxy:
        variables |= {"AWS_ENDPOINT_URL": f"https://localhost:{proxy.server_port}", "AWS_CA_BUNDLE": str(bundle)}
        error = command(variables)
        assert "SSL_CERT_FILE" in error and "--local" not in error
        command(variables | {"SSL_CERT_FILE": str(bundle)})
        assert proxy.signers == ["OFTHEDEFAULT"]
