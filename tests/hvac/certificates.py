"""hvac sets up a CA, and issues and revokes certificates. It reads VAULT_ADDR, VAULT_CACERT and VAULT_TOKEN."""
import hvac
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.x509.verification import PolicyBuilder, Store

client = hvac.Client()
pki, ssh = client.secrets.pki, client.secrets.ssh
EC = {"key_type": "ec"}


def parse(pem):
    return x509.load_pem_x509_certificate(pem.encode())


for path, kind in {"root": "pki", "pki": "pki", "ssh": "ssh"}.items():
    client.sys.enable_secrets_engine(kind, path=path)
pki.generate_root("internal", "Example Root", EC, mount_point="root")
root = parse(pki.read_ca_certificate(mount_point="root"))
csr = pki.generate_intermediate("internal", "Example CA", EC)["data"]["csr"]
pki.set_signed_intermediate(pki.sign_intermediate(csr, "Example CA", {"ttl": "48h"}, mount_point="root")["data"]["certificate"])
issuer = parse(pki.read_ca_certificate_chain())
pki.set_urls({"crl_distribution_points": ["http://ca.a.test/crl"]})
pki.set_crl_configuration(expiry="24h")
assert pki.read_crl_configuration()["data"]["expiry"] == "24h"
pki.create_or_update_role("web", EC | {"allowed_domains": ["a.test"], "allow_subdomains": True, "ttl": "1h"})
assert pki.list_roles()["data"]["keys"] == ["web"] and pki.read_role("web")["data"]["ttl"] == 3600

issued = pki.generate_certificate("web", "www.a.test")["data"]
key = ec.generate_private_key(ec.SECP256R1())
request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, hashes.SHA256())
signed = pki.sign_certificate("web", request.public_bytes(serialization.Encoding.PEM).decode(), "www.a.test")["data"]
verifier = PolicyBuilder().store(Store([root])).build_server_verifier(x509.DNSName("www.a.test"))
for data, private in (issued, serialization.load_pem_private_key(issued["private_key"].encode(), None)), (signed, key):
    assert verifier.verify(parse(data["certificate"]), [issuer])[0].public_key() == private.public_key()
    assert data["serial_number"] in pki.list_certificates()["data"]["keys"]
try:
    pki.generate_certificate("web", "www.b.test")
    raise AssertionError("the role has issued a foreign name")
except hvac.exceptions.InvalidRequest as error:
    assert "not allowed by this role" in str(error)

pki.revoke_certificate(issued["serial_number"])
assert pki.read_certificate(issued["serial_number"])["data"]["revocation_time"] > 0
assert pki.rotate_crl()["data"]["success"]
crl = x509.load_pem_x509_crl(pki.read_crl().encode())
assert crl.is_signature_valid(issuer.public_key())
assert [entry.serial_number for entry in crl] == [parse(issued["certificate"]).serial_number]
pki.tidy({"tidy_cert_store": True})

ssh.submit_ca_information(key_type="ssh-ed25519")
ssh.create_role("admin", key_type="ca", allow_user_certificates=True, allowed_users="admin")
public = serialization.ssh.serialize_ssh_public_key(ed25519.Ed25519PrivateKey.generate().public_key())
answer = ssh.sign_ssh_key("admin", public.decode(), valid_principals="admin")["data"]
certificate = serialization.load_ssh_public_identity(answer["signed_key"].encode())
certificate.verify_cert_signature()
assert certificate.valid_principals == [b"admin"]
