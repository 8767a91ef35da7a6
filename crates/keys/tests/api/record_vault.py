#!/usr/bin/env python3
"""Prints vault.json: backups of a real Vault, with its answers for the keys in them.

Usage: VAULT_ADDR=... VAULT_TOKEN=... record_vault.py > vault.json
It needs an empty transit engine at transit/. The keys are test keys that protect nothing.
"""

import base64
import json
import os
import urllib.request

TEXT, CONTEXT, AAD = (base64.b64encode(text).decode() for text in (b"hello", b"context", b"aad"))
HASHES = "sha1 sha2-224 sha2-256 sha2-384 sha2-512 sha3-224 sha3-256 sha3-384 sha3-512".split()
CIPHERS = ["aes128-gcm96", "aes256-gcm96", "chacha20-poly1305"]
SIGNERS = ["ed25519", "ecdsa-p256", "ecdsa-p384", "ecdsa-p521", "rsa-2048", "rsa-3072", "rsa-4096"]


def call(path, body=None):
    request = urllib.request.Request(
        f"{os.environ['VAULT_ADDR']}/v1/transit/{path}",
        None if body is None else json.dumps(body).encode(),
        {"X-Vault-Token": os.environ["VAULT_TOKEN"]},
    )
    return json.loads(urllib.request.urlopen(request).read() or "{}").get("data")


def create(name, **settings):
    call(f"keys/{name}", {"exportable": True, "allow_plaintext_backup": True, **settings})
    return name


def as_old_key(name, source, kdf, convergent_version):
    """Restores a key with settings that only old releases of Vault created."""
    backup = json.loads(base64.b64decode(call(f"backup/{source}")["backup"]))
    backup["policy"].update(kdf=kdf, convergent_version=convergent_version)
    for entry in [*backup["policy"]["keys"].values(), *backup["archived_keys"]["keys"]]:
        entry.pop("convergent_version", None)
    call(f"restore/{name}", {"backup": base64.b64encode(json.dumps(backup).encode()).decode()})
    return name


def signing_options(key_type):
    if key_type == "ed25519":
        return [{}, {"marshaling_algorithm": "jws"}]
    if key_type.startswith("ecdsa"):
        return [{"hash_algorithm": name} for name in HASHES] + [{"marshaling_algorithm": "jws"}]
    hashes = HASHES if key_type == "rsa-2048" else ["sha2-256"]
    schemes = [{"hash_algorithm": h, "signature_algorithm": s} for h in hashes for s in ("pss", "pkcs1v15")]
    unhashed = {"hash_algorithm": "none", "signature_algorithm": "pkcs1v15", "prehashed": True}
    return schemes + [{"salt_length": "hash"}, {"salt_length": "7"}, unhashed]


def record(name, **fields):
    """Returns what the latest version of a key answers."""
    key = call(f"keys/{name}?context={CONTEXT}")
    key_type, latest = key["type"], str(key["latest_version"])
    ciphertexts, signatures, kinds = [], [], ["hmac-key"]
    if key["supports_encryption"]:
        other = {"padding_scheme": "pkcs1v15"} if key["supports_signing"] else {"associated_data": AAD}
        for options in (fields, {**fields, **other}):
            answer = call(f"encrypt/{name}", {"plaintext": TEXT, "context": CONTEXT, **options})
            ciphertexts.append({**options, "text": answer["ciphertext"]})
        kinds.append("encryption-key")
    if key["supports_signing"]:
        for options in signing_options(key_type):
            answer = call(f"sign/{name}", {"input": TEXT, "context": CONTEXT, **options})
            signatures.append({**options, "text": answer["signature"]})
        kinds += ["signing-key", "public-key"]
    if key_type in ("rsa-3072", "rsa-4096"):
        kinds = ["hmac-key"]
    hashes = HASHES if key_type == "hmac" else ["sha2-256"]
    return {
        "name": name,
        "backup": call(f"backup/{name}")["backup"],
        "public_key": key["keys"][latest]["public_key"] if key["supports_signing"] else None,
        "ciphertexts": ciphertexts,
        "signatures": signatures,
        "hmacs": {h: call(f"hmac/{name}/{h}", {"input": TEXT})["hmac"] for h in hashes},
        "exports": {kind: call(f"export/{kind}/{name}/latest")["keys"][latest] for kind in kinds},
    }


names = [create(key_type, type=key_type) for key_type in CIPHERS + SIGNERS]
names.append(create("hmac", type="hmac", key_size=100))
names += [create(f"{key_type}-derived", type=key_type, derived=True) for key_type in CIPHERS + ["ed25519"]]
names += [create(f"{c}-convergent", type=c, derived=True, convergent_encryption=True) for c in CIPHERS]
names.append(as_old_key("counter-kdf", "aes256-gcm96-derived", 0, 0))
names.append(as_old_key("convergent-2", "aes256-gcm96-convergent", 1, 2))
keys = [record(name) for name in names]
keys.append(record(as_old_key("convergent-1", "aes256-gcm96-convergent", 0, 1), nonce="AAECAwQFBgcICQoL"))

# Version 1 is trimmed, and version 2 is only in the archive.
create("trimmed", auto_rotate_period="24h")
for _ in range(3):
    call("keys/trimmed/rotate", {})
archived = call("encrypt/trimmed", {"plaintext": TEXT, "key_version": 2})["ciphertext"]
call("keys/trimmed/config", {"min_decryption_version": 3, "min_encryption_version": 3})
call("keys/trimmed/trim", {"min_available_version": 2})
keys.append({**record("trimmed"), "archived_ciphertext": archived})

print(json.dumps(keys, indent=1))
