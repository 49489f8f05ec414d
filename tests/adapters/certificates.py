"""Certificates for the tests of TLS."""

import subprocess
from pathlib import Path


def certify(stem: Path, bits: int = 2048) -> tuple[str, str]:
    """The files of a certificate that signs itself, and of its key."""
    files = f"{stem}.pem", f"{stem}.key"
    command = ["openssl", "req", "-x509", "-newkey", f"rsa:{bits}", "-nodes", "-subj", f"/CN={stem.name}"]
    command += ["-addext", "subjectAltName=IP:127.0.0.1", "-out", files[0], "-keyout", files[1]]
    subprocess.run(command, capture_output=True, check=True)
    return files
