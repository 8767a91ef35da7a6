"""The rules of ACME, against three nodes that mod.rs starts. Each test has its own mount."""

import datetime
import json
import os
import pathlib
import signal
import subprocess
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID as Usage

import hosts
from client import BASE, NODES, Client, b64, csr, digest, eventually, new_key, post, send, vault

NAME = "a.example.internal"
# Each thread keeps its connections.
POOL = ThreadPoolExecutor(32)


def at_once(function, count=32):
    return list(POOL.map(function, range(count)))


def extension(certificate, kind):
    return certificate.extensions.get_extension_for_class(kind).value


class Mount(unittest.TestCase):
    def setUp(self):
        self.mount = self._testMethodName
        vault("POST", f"sys/mounts/{self.mount}", type="pki")
        self.addCleanup(vault, "DELETE", f"sys/mounts/{self.mount}")
        self.write("root/generate/internal", common_name="first", issuer_name="first", key_type="ec")
        self.write("config/cluster", path=BASE + self.mount)
        self.write("config/acme", enabled=True, dns_resolver="127.0.0.1:53")
        self.client = Client(self.mount).register()

    def write(self, below, **fields):
        return vault("POST", f"{self.mount}/{below}", **fields)

    def role(self, **fields):
        self.write("roles/web", **{"allowed_domains": "example.internal", "allow_subdomains": True, "key_type": "ec", **fields})

    def refused(self, response, problem, detail=""):
        self.assertEqual(response.problem, problem, response.body)
        self.assertIn(detail, response.json["detail"])
        self.assertEqual(response.headers["Content-Type"], "application/problem+json")
        self.assertIn("Replay-Nonce", response.headers)

    def accept(self, challenge):
        """Returns the status of the challenge, and its error."""
        result = self.client.post(challenge["url"], {}).json
        return f"{result['status']} {result.get('error', {}).get('detail', '')}".strip()

    def ready_order(self, *names):
        order = self.client.order(*names)
        for index in range(len(names)):
            challenge = self.client.challenge(order, index=index)
            hosts.pages[challenge["token"]] = challenge["answer"] + "\n"
            self.assertEqual(self.accept(challenge), "valid")
        return order

    def issue(self, *names, **fields):
        return self.client.finalize(self.ready_order(*names), csr(*names, **fields))


class Accounts(Mount):
    def test_malformed_messages(self):
        client, other = self.client, Client(self.mount)
        nonce = client.nonce()
        for changes, problem in [
            ({"alg": "none"}, "badSignatureAlgorithm"),
            ({"alg": "HS256"}, "badSignatureAlgorithm"),
            ({"alg": "RS256"}, "malformed"),
            ({"crit": ["b64"]}, "malformed"),
            ({"jwk": client.jwk}, "malformed"),
            ({"jwk": client.jwk, "kid": None}, "malformed"),
            ({"jwk": {"kty": "RSA", "e": "AQAB", "n": b64(b"\xff" * 128)}, "kid": None}, "badPublicKey"),
            ({"kid": "x" * 5000}, "accountDoesNotExist"),
            ({"url": client.url("new-order")}, "unauthorized"),
            ({"nonce": None}, "badNonce"),
            ({"nonce": "B" + nonce[1:]}, "badNonce"),
            ({"nonce": nonce[:32]}, "badNonce"),
        ]:
            self.refused(client.post("orders", **changes), problem)
        self.refused(other.post("orders", kid=client.kid, jwk=None), "malformed", "signature")
        self.refused(other.post("new-account", {"contact": ["x" * 300]}), "invalidContact")
        self.refused(other.post("new-account", {"onlyReturnExisting": True}), "accountDoesNotExist")
        self.refused(post(client.url("orders"), {**client.message("orders"), "header": {}}), "malformed")
        self.refused(send("POST", client.url("orders"), "[" * 2000), "malformed")
        self.assertEqual(send("POST", client.url("orders"), json.dumps(client.message("orders"))).status, 415)
        self.assertEqual([send(method, client.url("new-nonce")).status for method in ("HEAD", "GET")], [200, 204])

    def test_nonce_works_once_in_the_cluster(self):
        nonce = self.client.nonce()
        problems = at_once(lambda _: self.client.post("orders", nonce=nonce).problem)
        self.assertEqual(sorted(problems), [""] + ["badNonce"] * 31)
        self.refused(Client(self.mount).post("new-account", {}, nonce=nonce), "badNonce", "used")

    def test_one_key_has_one_account(self):
        client = Client(self.mount)
        responses = at_once(lambda _: client.post("new-account", {}))
        self.assertEqual(sorted(response.status for response in responses), [200] * 31 + [201])
        self.assertEqual(len({response.headers["Location"] for response in responses}), 1)

    def test_binding_works_once_in_the_cluster(self):
        eab, clients = self.write("acme/new-eab"), [Client(self.mount) for _ in range(32)]
        self.assertEqual(vault("LIST", f"{self.mount}/eab")["keys"], [eab["id"]])
        problems = at_once(lambda index: clients[index].post("new-account", clients[index].binding(eab)).problem)
        self.assertEqual(sorted(problems), [""] + ["unauthorized"] * 31)

    def test_eab_policy(self):
        self.write("config/acme", eab_policy="new-account-required")
        client, eab, deleted = Client(self.mount), self.write("acme/new-eab"), self.write("acme/new-eab")
        vault("DELETE", f"{self.mount}/eab/{deleted['id']}")
        self.refused(client.post("new-account", {}), "externalAccountRequired")
        self.refused(client.post("new-account", self.client.binding(eab)), "malformed")
        for wrong in [deleted, {**eab, "key": deleted["key"]}, self.write("issuer/first/acme/new-eab")]:
            self.refused(client.post("new-account", client.binding(wrong)), "unauthorized")
        self.client.order(NAME)
        self.write("config/acme", eab_policy="always-required")
        self.refused(self.client.try_order(NAME), "externalAccountRequired")
        client.register(eab).order(NAME)

    def test_account_reaches_only_its_own_objects(self):
        order, other = self.ready_order(NAME), Client(self.mount).register()
        challenge = self.client.challenge(order)
        for url in [order["url"], order["finalize"], order["url"] + "/cert", challenge["url"], *order["authorizations"]]:
            self.refused(other.post(url, csr(NAME)), "malformed", "does not exist")
        self.refused(other.post(self.client.kid, {"status": "deactivated"}), "unauthorized")
        self.refused(self.client.post(f"{BASE}{self.mount}/issuer/first/acme/orders"), "accountDoesNotExist")
        self.assertEqual(self.client.post(self.client.kid + "/orders").json["orders"], [order["url"]])

    def test_key_change(self):
        old, new, taken = self.client, Client(self.mount), Client(self.mount, Client(self.mount).register().key)

        def change(to, **wrong):
            return old.post("key-change", to.message("key-change", {"account": old.kid, "oldKey": old.jwk, **wrong}, nonce=None))

        self.refused(change(new, oldKey=new.jwk), "malformed", "inner")
        self.refused(change(new, account="other"), "malformed", "inner")
        self.assertEqual([change(taken).status, change(new).status], [409, 200])
        self.refused(old.post("orders"), "malformed", "signature")
        self.assertEqual(new.post("new-account", {}).headers["Location"], old.kid)
        self.assertNotEqual(Client(self.mount, old.key).register().kid, old.kid)

    def test_account_can_be_revoked_or_deactivated(self):
        certificate = self.issue(NAME)
        self.client.post(self.client.kid, {"contact": ["mailto:ops@example.internal"]})
        [key_id] = vault("LIST", f"{self.mount}/acme/mgmt/account/keyid")["keys"]
        path = f"acme/mgmt/account/keyid/{key_id}"
        account = vault("GET", f"{self.mount}/{path}")
        self.assertEqual(account["contacts"], ["mailto:ops@example.internal"])
        self.assertEqual(int(account["orders"][0]["cert_serial_number"].replace(":", ""), 16), certificate.serial_number)
        self.write(path, status="revoked")
        self.refused(self.client.try_order(NAME), "unauthorized", "revoked")
        self.write(path, status="valid")
        self.client.post(self.client.kid, {"status": "deactivated"})
        self.refused(self.client.try_order(NAME), "unauthorized", "deactivated")

    def test_unfinished_orders_are_limited(self):
        ready = self.ready_order(NAME)
        at_once(lambda _: self.client.try_order(NAME), 300)
        self.refused(self.client.try_order(NAME), "rateLimited", "this account")
        self.client.finalize(ready, csr(NAME))
        Client(self.mount).register().order(NAME)


class Challenges(Mount):
    def http(self, name, page):
        challenge = self.client.challenge(self.client.order(name))
        hosts.pages.update({challenge["token"]: page, "answer": challenge["answer"]})
        return self.accept(challenge)

    def test_http(self):
        hosts.serve_certificate("http/1.1")
        hosts.addresses["none.test"], hosts.pages["loop"] = [], "/loop"
        for page, expected in [
            ("../answer", "^valid"),
            ("https://other.test/answer", "^valid"),
            ("", "^processing .* 404"),
            ("private", "^processing .* does not have the key authorization$"),
            ("x" * 100000, "^processing .* length limit"),
            ("/loop", "^processing .* 10 redirects"),
            ("http://none.test/", "^processing none.test has no address"),
            ("http://other.test:8200/answer", "^invalid .* port 80"),
            ("file:///etc/passwd", "^invalid .* port 80"),
        ]:
            self.assertRegex(self.http(NAME, page), expected)

    def test_local_addresses_are_not_reached(self):
        hosts.reached.clear()
        hosts.addresses.update({"local.test": ["127.0.0.1"], "mapped.test": ["::ffff:127.0.0.1"]})
        hosts.addresses["rebinding.test"] = ["10.9.0.1", "127.0.0.1"]
        for name in ["127.0.0.1", "::1", "0.0.0.0", "169.254.169.254", "local.test", "mapped.test", "rebinding.test"]:
            self.assertRegex(self.http(name, "/answer"), "^invalid challenges must not reach")
        for origin in ["http://127.1", "http://0x7f000001", "https://[::1]", "//local.test", "http://a@local.test"]:
            self.assertRegex(self.http(NAME, origin + "/answer"), "^invalid challenges must not reach")
        challenge = self.client.challenge(self.client.order("local.test"), "tls-alpn-01")
        self.assertRegex(self.accept(challenge), "^invalid challenges must not reach")
        self.assertEqual(hosts.reached, {"10.9.0.1"})

    def test_silent_host_delays_no_other_work(self):
        challenges = at_once(lambda _: self.client.challenge(self.client.order(NAME)), 80)
        waiting, end = [], threading.Event()
        self.addCleanup(end.set)

        def stay_silent():
            waiting.append(time.monotonic())
            end.wait()
            return ""

        def fail_once(index):
            self.assertRegex(self.accept(challenges[index]), "^processing")
            hosts.pages[challenges[index]["token"]] = stay_silent

        at_once(fail_once, 80)
        eventually(lambda: len(waiting) >= 16)
        self.write("tidy", tidy_acme=True)
        eventually(lambda: vault("GET", f"{self.mount}/tidy-status")["state"] == "Finished")
        late = self.client.challenge(self.client.order(NAME))
        self.assertRegex(self.accept(late), "^processing")
        hosts.pages[late["token"]] = late["answer"]
        eventually(lambda: self.client.post(late["url"]).json["status"] == "valid")
        self.assertLess(len(waiting), 80, "the client has waited for all earlier checks")
        # A check ends after seven seconds.
        self.assertLessEqual(sum(start < waiting[0] + 5 for start in waiting), 16)

    def test_ip_ranges(self):
        self.write("config/acme", challenge_permitted_ip_ranges="127.0.0.0/8", challenge_excluded_ip_ranges="127.0.0.2")
        for name, expected in [("127.0.0.1", "^valid"), ("127.0.0.2", "^invalid"), (NAME, "^invalid")]:
            self.assertRegex(self.http(name, "/answer"), expected)

    def test_ipv6_and_ip_identifiers(self):
        hosts.addresses["six.test"] = ["fd09::1"]
        for names in [["six.test", "10.9.0.7"], ["fd09::1"]]:
            issued = extension(self.issue(*names), x509.SubjectAlternativeName)
            self.assertEqual([str(name.value) for name in issued], names)

    def test_wildcard_needs_dns(self):
        order = self.client.order("*.w.test")
        challenge = self.client.challenge(order, "dns-01")
        self.refused(self.client.post(challenge["url"].replace("dns-01", "http-01"), {}), "malformed")
        # So many records need TCP.
        hosts.texts["_acme-challenge.w.test"] = ["x" * 43] * 30 + [b64(digest(challenge["answer"]))]
        self.assertEqual(self.accept(challenge), "valid")
        self.client.finalize(order, csr("*.w.test"))
        self.assertIn("31 TXT records, but none", self.accept(self.client.challenge(self.client.order("w.test"), "dns-01")))

    def test_resolver_of_the_system(self):
        pathlib.Path("resolv.conf").write_text("nameserver 127.0.0.1\n")
        subprocess.run(["mount", "--bind", "resolv.conf", "/etc/resolv.conf"], check=True)
        self.write("config/acme", dns_resolver="", challenge_permitted_ip_ranges="127.0.0.1")
        challenge = self.client.challenge(self.client.order("system.test"), "dns-01")
        hosts.texts["_acme-challenge.system.test"] = [b64(digest(challenge["answer"]))]
        self.assertEqual([self.accept(challenge), self.http("localhost", "/answer")], ["valid", "valid"])

    def test_tls_alpn(self):
        def result(protocol="acme-tls/1", names=(NAME,), is_critical=True, suffix=""):
            challenge = self.client.challenge(self.client.order(NAME), "tls-alpn-01")
            value = b"\x04\x20" + digest(challenge["answer"] + suffix)
            proof = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.3.6.1.5.5.7.1.31"), value)
            hosts.serve_certificate(protocol, [(x509.SubjectAlternativeName(map(x509.DNSName, names)), False), (proof, is_critical)])
            return self.accept(challenge)

        self.assertEqual(result(), "valid")
        self.assertIn("does not offer the protocol", result(protocol="h2"))
        for wrong in [{"names": ["b.test"]}, {"names": [NAME, "b.test"]}, {"is_critical": False}, {"suffix": "x"}]:
            self.assertRegex(result(**wrong), "^processing the certificate")


class Certificates(Mount):
    def test_invalid_identifiers(self):
        for name in ["", "*", "a*.test", "a.*.test", "a.test.", "a.test:81", "a@b.test", "a/b", "-a.test", "0x7f.1", "a,b"]:
            self.refused(self.client.try_order(name), "malformed", "invalid identifier")
        self.refused(self.client.try_order(), "malformed", "1 to 100")
        self.refused(self.client.try_order(*[NAME] * 101), "malformed", "1 to 100")
        self.refused(self.client.post("new-order", {"identifiers": [{"type": "email", "value": "a"}]}), "unsupportedIdentifier")

    def test_only_validated_names_are_signed(self):
        order = self.ready_order(NAME, "b.test")
        other_names = [
            x509.DNSName("c.test"),
            x509.UniformResourceIdentifier("spiffe://admin"),
            x509.RFC822Name("admin@b.test"),
            x509.OtherName(x509.ObjectIdentifier("1.3.6.1.4.1.311.20.2.3"), b"\x0c\x01a"),
            x509.RegisteredID(x509.ObjectIdentifier("1.2.3")),
        ]
        for wrong in [
            *(csr(NAME, "b.test", more_names=[name]) for name in other_names),
            csr(NAME),
            csr(NAME, "b.test", "10.9.0.1"),
            csr(NAME, "b.test", subject="CN=admin"),
            csr(NAME, "b.test", key=self.client.key),
            csr(NAME, "b.test", extensions=[x509.BasicConstraints(True, None)]),
            {"csr": "AAAA"},
        ]:
            self.refused(self.client.post(order["finalize"], wrong), "badCSR")
        request = csr(NAME, subject="CN=B.test,O=admins", extensions=[x509.ExtendedKeyUsage([Usage.CODE_SIGNING])])
        certificate = self.client.finalize(order, request)
        self.assertEqual(certificate.subject.rfc4514_string(), "CN=b.test")
        self.assertEqual(list(extension(certificate, x509.ExtendedKeyUsage)), [Usage.SERVER_AUTH])

    def test_order_needs_all_authorizations(self):
        half, deactivated = self.client.order(NAME, "b.test"), self.ready_order(NAME, "b.test")
        challenge = self.client.challenge(half)
        hosts.pages[challenge["token"]] = challenge["answer"]
        self.assertEqual([self.client.post(challenge["url"]).json["status"], self.accept(challenge)], ["pending", "valid"])
        self.client.post(deactivated["authorizations"][1], {"status": "deactivated"})
        for order, status in [(half, "pending"), (deactivated, "invalid")]:
            self.refused(self.client.post(order["finalize"], csr(NAME, "b.test")), "orderNotReady", status)

    def test_many_requests_at_once(self):
        self.assertEqual(len(set(at_once(lambda index: self.issue(f"n{index}.test").serial_number))), 32)
        names = [f"{index:060}.test" for index in range(32)]
        order = self.client.order(*names)
        challenges = at_once(lambda index: self.client.challenge(order, index=index))
        hosts.pages.update({challenge["token"]: challenge["answer"] for challenge in challenges})
        self.assertEqual(set(at_once(lambda index: self.accept(challenges[index]))), {"valid"})
        problems = at_once(lambda _: self.client.post(order["finalize"], csr(*names)).problem)
        self.assertEqual(sorted(problems), [""] + ["orderNotReady"] * 31)

    def test_role_restricts_orders(self):
        self.role(allow_ip_sans=False, allow_wildcard_certificates=False)
        self.write("config/acme", default_directory_policy="role:web", max_ttl="1h")
        for name in ["b.test", "10.9.0.1", "*.example.internal"]:
            self.refused(self.client.try_order(name), "rejectedIdentifier")
        certificate = self.issue(NAME)
        self.assertAlmostEqual(certificate.not_valid_after_utc.timestamp(), time.time() + 3600, delta=60)
        self.assertEqual(list(extension(certificate, x509.ExtendedKeyUsage)), [Usage.SERVER_AUTH])
        self.write("config/acme", allow_role_ext_key_usage=True)
        self.assertIn(Usage.CLIENT_AUTH, extension(self.issue(NAME), x509.ExtendedKeyUsage))
        self.role(not_after=f"{datetime.date.today() + datetime.timedelta(days=9)}T00:00:00Z")
        self.assertLess(self.issue(NAME).not_valid_after_utc.timestamp(), time.time() + 3660)
        order = self.ready_order(NAME)
        self.role(key_type="rsa")
        self.refused(self.client.post(order["finalize"], csr(NAME)), "badCSR", "rsa")
        self.role(allowed_domains="b.test")
        self.refused(self.client.post(order["finalize"], csr(NAME)), "rejectedIdentifier")

    def test_name_constraints_restrict_orders(self):
        self.write("root/generate/internal", common_name="b", issuer_name="b", key_type="ec", permitted_dns_domains=NAME)
        self.client = Client(f"{self.mount}/issuer/b").register()
        self.refused(self.client.try_order(NAME, "b.test"), "rejectedIdentifier", "name constraints")
        self.issue(NAME)

    def test_directories(self):
        # This key signs outside of the transaction.
        second = self.write("root/generate/internal", common_name="second", issuer_name="acme", key_type="ec", key_bits=384)
        self.role(issuer_ref="acme")
        self.write("roles/other", allow_any_name=True)
        self.write("roles/unstored", no_store=True)
        for path, issuer in [("roles/web", "second"), ("issuer/acme", "second"), ("issuer/first/roles/web", "first")]:
            self.client = Client(f"{self.mount}/{path}").register(self.write(f"{path}/acme/new-eab"))
            self.assertEqual(self.issue(NAME).issuer.rfc4514_string(), f"CN={issuer}")
        self.write("config/acme", allowed_roles="web", allowed_issuers="first", default_directory_policy="forbid")
        for path, detail in [
            ("", "default directory not allowed"),
            ("issuer/first/", "default directory not allowed"),
            ("roles/other/", "role not allowed"),
            ("roles/unstored/", "NoStore"),
            ("roles/web/", "issuer not allowed"),
            (f"issuer/{second['issuer_id']}/roles/web/", "issuer not allowed"),
        ]:
            self.refused(send("GET", f"{self.mount}/{path}acme/directory"), "serverInternal", detail)
        self.client.order(NAME)
        self.write("config/acme", enabled=False)
        self.assertEqual(self.client.try_order(NAME).status, 404)

    def test_revocation(self):
        key, stranger = new_key(), Client(self.mount)
        first, second = self.issue(NAME), self.issue(NAME, key=key)
        self.refused(stranger.revoke(hosts.self_signed(stranger.key, serial=first.serial_number)), "malformed", "not exist")
        self.refused(stranger.revoke(first), "unauthorized")
        self.refused(stranger.register().revoke(first), "unauthorized")
        self.refused(self.client.revoke(first, reason=8), "badRevocationReason")
        self.assertEqual([self.client.revoke(first).status, Client(self.mount, key).revoke(second, reason=1).status], [200, 200])
        self.refused(self.client.revoke(first), "alreadyRevoked")
        serials = {first.serial_number, second.serial_number}
        eventually(lambda: {one.serial_number for one in x509.load_der_x509_crl(send("GET", f"{self.mount}/crl").body)} == serials)

    def test_renewal_information(self):
        certificate = self.issue(NAME)
        key_id = b64(extension(certificate, x509.AuthorityKeyIdentifier).key_identifier)
        serial = b64(certificate.serial_number.to_bytes(certificate.serial_number.bit_length() // 8 + 1, "big"))

        def days_until_renewal():
            start = send("GET", self.client.url(f"renewal-info/{key_id}.{serial}")).json["suggestedWindow"]["start"]
            return (datetime.datetime.strptime(start, "%Y-%m-%dT%H:%M:%S%z").timestamp() - time.time()) // 86400

        self.assertEqual(days_until_renewal(), 21)  # of 32
        self.client.revoke(certificate)
        self.assertEqual(days_until_renewal(), -1)
        for wrong in ["x", f"{key_id}.", f"AAAA.{serial}", f"{key_id}.{'B' * 200}"]:
            self.refused(send("GET", self.client.url(f"renewal-info/{wrong}")), "malformed")


class Failover(Mount):
    """Classes run in the order of their names, so this one is the last."""

    def test_orders_continue_on_the_next_leader(self):
        orders = [self.ready_order(NAME), self.client.order(NAME), self.client.order(NAME)]
        waiting, running = (self.client.challenge(order) for order in orders[1:])
        used, unused = self.client.nonce(), self.client.nonce()
        self.client.post("orders", nonce=used)
        self.assertRegex(self.accept(waiting), "^processing")

        def kill_leader():
            os.kill(int(os.environ["LEADER_PID"]), signal.SIGKILL)
            hosts.pages.update({challenge["token"]: challenge["answer"] for challenge in (waiting, running)})
            return running["answer"]

        NODES.pop()
        hosts.pages[running["token"]] = kill_leader
        self.assertEqual(self.accept(running), "valid")
        self.refused(self.client.post("orders", nonce=used), "badNonce")
        self.assertEqual(self.client.post("orders", nonce=unused).status, 200)
        for order in orders:
            eventually(lambda: self.client.post(order["url"]).json["status"] == "ready")
            self.client.finalize(order, csr(NAME))


if __name__ == "__main__":
    hosts.start()
    unittest.main(verbosity=2, warnings="ignore")
