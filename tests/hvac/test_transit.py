"""Tests of the transit engine with hvac, and of wallet keys with eth-account.

The environment variables VAULT_ADDR, VAULT_TOKEN and VAULT_CACERT name a server with the engine at transit/.
"""

import base64
import hashlib
import hmac
import os
import unittest

import hvac
from cryptography.hazmat.primitives import hashes, keywrap, serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from eth_account import Account
from eth_account.messages import encode_defunct
from eth_keys.constants import SECPK1_N
from eth_utils import keccak
from hvac import exceptions

client = hvac.Client(verify=os.environ.get("VAULT_CACERT"))
transit = client.secrets.transit
HELLO = "aGVsbG8="
OAEP = padding.OAEP(padding.MGF1(hashes.SHA256()), hashes.SHA256(), None)


def encode(data):
    return base64.b64encode(data).decode()


def payload(text):
    """Returns the bytes of a ciphertext, signature or HMAC."""
    return base64.b64decode(text.split(":")[2])


def public_key(name):
    return serialization.load_pem_public_key(transit.read_key(name)["data"]["keys"]["1"]["public_key"].encode())


class Hvac(unittest.TestCase):
    def test_life_of_a_key(self):
        transit.create_key("life")
        self.assertIn("life", transit.list_keys()["data"]["keys"])
        old = transit.encrypt_data("life", HELLO)["data"]["ciphertext"]
        transit.rotate_key("life")
        new = transit.rewrap_data("life", old)["data"]["ciphertext"]
        self.assertEqual((old[:9], new[:9]), ("vault:v1:", "vault:v2:"))
        transit.update_key_configuration("life", min_encryption_version=2)
        transit.update_key_configuration("life", min_decryption_version=2)
        transit.trim_key("life", 2)
        self.assertEqual(transit.decrypt_data("life", new)["data"]["plaintext"], HELLO)
        with self.assertRaises(exceptions.InvalidRequest):
            transit.decrypt_data("life", old)
        with self.assertRaises(exceptions.InvalidRequest):
            transit.delete_key("life")
        transit.update_key_configuration("life", deletion_allowed=True)
        transit.delete_key("life")
        with self.assertRaises(exceptions.InvalidPath):
            transit.read_key("life")

    def test_batch_with_contexts(self):
        transit.create_key("batch", derived=True, convergent_encryption=True)
        contexts = [encode(context) for context in (b"a", b"a", b"b")]
        items = [{"plaintext": HELLO, "context": context} for context in contexts]
        results = transit.encrypt_data("batch", batch_input=items)["data"]["batch_results"]
        self.assertEqual(len({result["ciphertext"] for result in results}), 2)
        items = [{"ciphertext": result["ciphertext"], "context": context} for result, context in zip(results, contexts)]
        results = transit.decrypt_data("batch", batch_input=items)["data"]["batch_results"]
        self.assertEqual([result["plaintext"] for result in results], [HELLO] * 3)

    def test_data_key_survives_a_backup(self):
        transit.create_key("original", exportable=True, allow_plaintext_backup=True)
        data_key = transit.generate_data_key("original", "plaintext", bits=512)["data"]
        self.assertEqual(len(base64.b64decode(data_key["plaintext"])), 64)
        transit.restore_key(transit.backup_key("original")["data"]["backup"], name="copy")
        self.assertEqual(transit.decrypt_data("copy", data_key["ciphertext"])["data"]["plaintext"], data_key["plaintext"])

    def test_imported_key_decrypts_outside(self):
        key, ephemeral = os.urandom(32), os.urandom(32)
        wrapping_key = serialization.load_pem_public_key(client.read("transit/wrapping_key")["data"]["public_key"].encode())
        wrapped = wrapping_key.encrypt(ephemeral, OAEP) + keywrap.aes_key_wrap_with_padding(ephemeral, key)
        client.write("transit/keys/imported/import", ciphertext=encode(wrapped))
        sealed = payload(transit.encrypt_data("imported", HELLO, associated_data=encode(b"row 7"))["data"]["ciphertext"])
        self.assertEqual(AESGCM(key).decrypt(sealed[:12], sealed[12:], b"row 7"), b"hello")

    def test_rsa_ciphertext_from_outside_decrypts(self):
        transit.create_key("rsa", key_type="rsa-2048")
        ciphertext = "vault:v1:" + encode(public_key("rsa").encrypt(b"hello", OAEP))
        self.assertEqual(transit.decrypt_data("rsa", ciphertext)["data"]["plaintext"], HELLO)

    def test_digest_is_not_hashed_again(self):
        transit.create_key("signer", key_type="ecdsa-p256")
        digest = encode(hashlib.sha256(b"hello").digest())
        signature = transit.sign_data("signer", digest, prehashed=True)["data"]["signature"]
        public_key("signer").verify(payload(signature), b"hello", ec.ECDSA(hashes.SHA256()))
        self.assertTrue(transit.verify_signed_data("signer", HELLO, signature=signature)["data"]["valid"])
        self.assertFalse(transit.verify_signed_data("signer", digest, signature=signature)["data"]["valid"])

    def test_hmac_hash_and_random_bytes(self):
        transit.create_key("mac", exportable=True)
        key = base64.b64decode(transit.export_key("mac", "hmac-key")["data"]["keys"]["1"])
        mac = transit.generate_hmac("mac", HELLO, algorithm="sha2-512")["data"]["hmac"]
        self.assertEqual(payload(mac), hmac.digest(key, b"hello", "sha512"))
        self.assertEqual(transit.hash_data(HELLO)["data"]["sum"], hashlib.sha256(b"hello").hexdigest())
        self.assertEqual(len(transit.generate_random_bytes(16, output_format="hex")["data"]["random_bytes"]), 32)


class EthAccount(unittest.TestCase):
    def test_signer_of_a_message_is_the_address_of_the_key(self):
        client.write("transit/keys/wallet", type="ecdsa-secp256k1")
        address = client.read("transit/keys/wallet/metadata")["data"]["ethereum_address"]
        # With 16 signatures, a wrong recovery id or a high s goes unnoticed once in 65,536 runs.
        for n in range(16):
            message = encode_defunct(text=f"payment {n}")
            signed_bytes = b"\x19" + message.version + message.header + message.body  # EIP-191
            for fields in (
                {"input": encode(keccak(signed_bytes)), "prehashed": True},
                {"input": encode(signed_bytes), "hash_algorithm": "keccak-256"},
            ):
                signed = client.write_data("transit/sign/wallet", data=fields)["data"]
                r, s = int(signed["r"], 16), int(signed["s"], 16)
                self.assertLessEqual(s, SECPK1_N // 2)  # EIP-2
                self.assertEqual(Account.recover_message(message, vrs=(27 + signed["recovery_id"], r, s)), address)


if __name__ == "__main__":
    unittest.main(verbosity=2)
