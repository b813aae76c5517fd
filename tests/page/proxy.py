"""nginx with HTTPS in front of a server's page, set up with the line in PUBLIC.md."""

import ipaddress
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from lab.daemon.helpers import ROOT, until
from p2ptrain.home.swarms import free_port

NGINX = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")

CONFIG = """
daemon off; master_process off; pid nginx.pid; error_log error.log;
events {{}}
http {{
    log_format all '$request $http_referer $http_cookie $request_body';
    access_log access.log all;
    client_body_temp_path body; proxy_temp_path proxy;
    fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    server {{
        listen 127.0.0.1:{port} ssl;
        ssl_certificate certificate.pem; ssl_certificate_key key.pem;
        root files;
        {location}
    }}
}}
"""


class Proxy(NamedTuple):
    """`url` leads to the page, and `origin` to the files in the folder's `files`."""

    origin: str
    folder: Path

    @property
    def url(self) -> str:
        return f"{self.origin}/swarm"

    @property
    def certificate(self) -> Path:
        return self.folder / "certificate.pem"


def _write_certificate(folder: Path) -> None:
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "page.test")])
    hosts = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    dates = now - timedelta(days=1), now + timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, *dates).add_extension(hosts, False)
    pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    (folder / "certificate.pem").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem))
    (folder / "key.pem").write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain))


@pytest.fixture
def proxy(server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    if NGINX is None:
        pytest.skip("needs nginx")
    (folder := tmp_path / "nginx").mkdir()
    documented = re.search(r"`(location .*?)`", (ROOT / "docs/reference/PUBLIC.md").read_text("utf-8"))[1]
    port = free_port()
    location = documented.replace("8080", str(server.page_port))
    (folder / "nginx.conf").write_text(CONFIG.format(port=port, location=location))
    _write_certificate(folder)
    monkeypatch.setenv("SSL_CERT_FILE", str(folder / "certificate.pem"))

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([NGINX, "-p", folder, "-c", "nginx.conf", "-e", "error.log"]) as nginx:
        try:
            until(listens, "nginx does not start")
            yield Proxy(f"https://127.0.0.1:{port}", folder)
        finally:
            nginx.kill()
