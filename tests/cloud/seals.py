"""The seals azurekeyvault, gcpckms and static."""

import base64
import json
import os

import stand_ins
from harness import RECOVERY, SHAMIR, Node, block, contains, main, wait, write
from stand_ins import CLIENT_PEM, GOOGLE_KEY, azure, google


def azure_seal(**keys):
    return block('seal "azurekeyvault"', **{"vault_name": "keys", "key_name": "unseal"} | keys)


def google_seal(**keys):
    return block('seal "gcpckms"', **{"project": "p", "region": "global", "key_ring": "ring", "crypto_key": "unseal"} | keys)


def static_seal(key, key_id, **keys):
    return block('seal "static"', current_key=key, current_key_id=key_id, **keys)


POD_TOKEN = write("pod-token", "hunter2-pod")
APPLICATION = {"tenant_id": "tenant", "client_id": "client"}
IDS = {"AZURE_TENANT_ID": "tenant", "AZURE_CLIENT_ID": "client"}
# The caller that the service must see, the block, and the variables. Vault runs them, too.
AZURE_CASES = [
    ("secret", azure_seal(**APPLICATION, client_secret="hunter2 &+="), {}),
    ("workload", azure_seal(), IDS | {"AZURE_FEDERATED_TOKEN_FILE": POD_TOKEN}),
    ("certificate", azure_seal(), IDS | {"AZURE_CLIENT_CERTIFICATE_PATH": write("client.pem", CLIENT_PEM)}),
    ("machine", azure_seal(tenant_id="tenant"), {}),
    ("assigned", azure_seal(), {"AZURE_CLIENT_ID": "assigned"}),
    ("app", azure_seal(), {"IDENTITY_ENDPOINT": "http://169.254.169.254/msi/token", "IDENTITY_HEADER": "hunter2"}),
]
EXTERNAL = {
    "type": "external_account",
    "audience": "pool",
    "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
    "token_url": "https://sts.googleapis.com/v1/token",
    "credential_source": {"file": POD_TOKEN},
}
GOOGLE_FILES = {
    "service_account": {
        "type": "service_account",
        "client_email": "node@p.example",
        "private_key_id": "1",
        "private_key": CLIENT_PEM.split("-----BEGIN CERT")[0],
        "token_uri": "https://oauth2.googleapis.com/token",
    },
    "authorized_user": {"type": "authorized_user", "client_id": "a", "client_secret": "hunter2", "refresh_token": "hunter2"},
    "external_account": EXTERNAL,
    "impersonated": EXTERNAL | {
        "service_account_impersonation_url":
            "https://iamcredentials.googleapis.com/v1/projects/-/serviceAccounts/node@p.example:generateAccessToken",
        "credential_source": {
            "url": "http://169.254.169.254/subject",
            "headers": {"Subject": "hunter2-pod"},
            "format": {"type": "json", "subject_token_field_name": "token"},
        },
    },
}


def vault_accepts_azure(vault):
    node = Node(vault)
    for caller, seal, variables in AZURE_CASES:
        if not node.start(seal, "performance_multiplier = 1", **variables).status()["initialized"]:
            node.init(**RECOVERY)
        wait("the unseal", lambda: not node.status()["sealed"])
        assert azure.caller == caller, (azure.caller, caller)


def client_accepts_google():
    from google.auth import compute_engine, identity_pool
    from google.cloud import kms
    from google.oauth2 import credentials, service_account

    readers = {
        "service_account": service_account.Credentials.from_service_account_info,
        "authorized_user": credentials.Credentials.from_authorized_user_info,
        "external_account": identity_pool.Credentials.from_info,
    }
    identities = {caller: readers[info["type"]](info) for caller, info in GOOGLE_FILES.items()}
    for caller, identity in (identities | {"machine": compute_engine.Credentials()}).items():
        if getattr(identity, "requires_scopes", False):
            identity = identity.with_scopes(["https://www.googleapis.com/auth/cloud-platform"])
        transport = kms.KeyManagementServiceClient.get_transport_class("rest")(credentials=identity)
        client = kms.KeyManagementServiceClient(transport=transport)
        encrypted = client.encrypt(name=GOOGLE_KEY, plaintext=b"\xff\xfe")
        assert encrypted.name == f"{GOOGLE_KEY}/cryptoKeyVersions/1"
        assert client.decrypt(name=GOOGLE_KEY, ciphertext=encrypted.ciphertext).plaintext == b"\xff\xfe"
        assert google.caller == caller, (google.caller, caller)


def credentials():
    node = Node()

    def diagnose(seal, **variables):
        output = node.configure(seal, **variables).cli("operator", "diagnose", node.config)
        assert "hunter2" not in output, output
        return output

    alone = {"VAULT_SEAL_TYPE": "azurekeyvault", "VAULT_AZUREKEYVAULT_VAULT_NAME": "keys", "VAULT_AZUREKEYVAULT_KEY_NAME": "unseal"}
    for caller, seal, variables in AZURE_CASES + [
        ("machine", "", alone | {"HTTP_PROXY": "http://127.0.0.1:1"}),
        ("/a/b", azure_seal(client_id="a", managed_id_kind="RESOURCE_ID", resource_id="/a/b"), {}),
        ("certificate", azure_seal(**APPLICATION, client_secret="a", auth_method="certificate", cert_bytes=CLIENT_PEM), {}),
    ]:
        contains(diagnose(seal, **variables), "success ] Seal azurekeyvault: Azure Key Vault key unseal in keys.vault")
        assert azure.caller == caller, (azure.caller, caller)
    files = [(caller, {"credentials": write(caller, json.dumps(info))}, {}) for caller, info in GOOGLE_FILES.items()]
    for caller, keys, variables in files + [
        ("machine", {}, {}),
        ("service_account", {}, {"GOOGLE_APPLICATION_CREDENTIALS": "service_account"}),
        ("external_account", {"credentials_json": json.dumps(EXTERNAL), "credentials_type": "external_account"}, {}),
    ]:
        contains(diagnose(google_seal(**keys), **variables), f"success ] Seal gcpckms: Google Cloud KMS key {GOOGLE_KEY}")
        assert google.caller == caller, (google.caller, caller)
    for seal, remedy in [
        (azure_seal(**APPLICATION, client_secret="hunter2"), "client_secret, which may have expired"),
        (azure_seal(key_name="nosuch"), "correct vault_name and key_name"),
        (azure_seal(vault_name="nosuch"), "no answer from nosuch.vault.azure.net"),
        (google_seal(crypto_key="nosuch"), "correct project, region"),
        (google_seal(credentials="service_account", credentials_scopes="mail"), "invalid_grant"),
        (google_seal(credentials="service_account", credentials_type="external_account"), "another type"),
        (google_seal(credentials_json='"hunter2"'), "use the JSON file that Google created"),
        (static_seal("file:///nosuch", "a"), "cannot read /nosuch"),
        (static_seal("/run/secrets/openbao/unseal1.key", "a"), "not a path or a placeholder"),
        (static_seal("${BAO_STATIC_UNSEAL_KEY_CURRENT}", "a"), "not a path or a placeholder"),
        (static_seal("/Ab1" * 8, "a"), "success ] Seal static"),
        (azure_seal(**APPLICATION, cert_path="-----BEGIN PRIVATE KEY-----hunter2"), "PEM text belongs in"),
    ]:
        contains(diagnose(seal), remedy)
    contains(diagnose(google_seal(), SSL_CERT_FILE="client.pem"), "unknown authority")


def sync(node):
    return node.ok("PUT", "sys/seal-backend-sync", prune=False)["data"]["seals"]


def wait_for_keys(node, *expected):
    wait(expected, lambda: [seal["wrapped_by"] for seal in sync(node) if seal["state"] == "agrees"] == list(expected))


def outages():
    both = azure_seal() + google_seal(priority=2)
    node = Node().start(both)
    keys = node.init(**RECOVERY, break_glass_shares=1, break_glass_threshold=1)
    node.serves()
    snapshot = write("snapshot", node.call("GET", "sys/storage/raft/snapshot").content)
    for service in azure, google:
        service.rotate()
        service.tokens.clear()
    wait_for_keys(node, f"unseal/{2:032}", "unseal/2")
    for seal in azure_seal(), google_seal():
        restored = Node().start(seal)
        restored.cli("operator", "raft", "snapshot", "restore", "-force", snapshot)
        restored.serves()
        restored.stop()
    azure.versions[0] = google.versions[0] = None

    for fault, *remedies in [
        ("denied", "allow wrapKey and unwrapKey", "grant roles/cloudkms.cryptoKeyEncrypterDecrypter"),
        ("disabled", "enable the key", "enable the key version"),
        ("down", "check the status", "check the status"),
    ]:
        azure.fault = google.fault = fault
        for seal, remedy in zip(sync(node), remedies, strict=True):
            contains(seal["why"], remedy)
        node.serves()
    assert node.start(both).status()["sealed"]
    node.ok("PUT", "sys/unseal", key=keys["break_glass_keys"][0])
    node.serves()
    for service in azure, google:
        assert node.start(both).status()["sealed"]
        service.fault = None
        node.serves()
        service.fault = "down"


def slow_service():
    both = azure_seal() + google_seal(priority=2)
    node = Node().start(both)
    node.init(**RECOVERY)
    node.serves()
    azure.fault = "slow"
    node.start(both).serves()
    node.logs("no answer from keys.vault.azure.net")


def migrations():
    node = Node().start()
    key = node.init(**SHAMIR)["keys"][0]

    def migrate(seals, kind):
        node.start(seals).ok("PUT", "sys/unseal", key=key, migrate=True)
        wait(kind, lambda: node.status()["type"] == kind and not node.status()["migration"])
        node.serves()

    migrate(azure_seal(), "azurekeyvault")
    wait_for_keys(node.start(azure_seal(disabled=True) + google_seal()), "unseal/1")
    old, new = b" " + os.urandom(30) + b"\n", b"\xff" * 32
    wait_for_keys(node.start(google_seal(disabled=True) + static_seal("file://" + write("key", old), "old")), "old")
    node.start(static_seal(new.hex(), "new")).logs("add it as previous_key")
    node.start(static_seal(new.hex(), "old")).logs("restore that key")
    rotated = static_seal("env://KEY", "new", previous_key="file://" + write("key", old.hex() + "\n"), previous_key_id="old")
    wait_for_keys(node.start(rotated, KEY=base64.b64encode(new).decode()), "new")
    # The platform replaces the file of a running node, which still has the former id.
    node.start(static_seal("file://" + write("key", new), "new")).serves()
    old, new = new, b"\xfb" * 32
    os.replace(write("next", new), "key")
    wait_for_keys(node, "new")
    wait_for_keys(node.start(static_seal(new.hex(), "newer", previous_key=old.hex(), previous_key_id="new")), "newer")
    migrate(static_seal(base64.urlsafe_b64encode(new).decode().rstrip("="), "newer", disabled=True), "shamir")


if __name__ == "__main__":
    stand_ins.start()
    main(globals())
