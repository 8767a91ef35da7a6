"""Tests of `identity/` with hvac. Each call goes to the next node of the cluster.

The environment variables name the cluster: KEYSTEAD_NODES (comma-separated), KEYSTEAD_CA and KEYSTEAD_TOKEN.
"""

import itertools
import os
import unittest

import hvac
from hvac import exceptions

NODES = itertools.cycle(os.environ["KEYSTEAD_NODES"].split(","))


def client(token=os.environ["KEYSTEAD_TOKEN"]):
    return hvac.Client(url=next(NODES), token=token, verify=os.environ["KEYSTEAD_CA"])


def identity():
    return client().secrets.identity


def enable_userpass(path):
    """Enables userpass, and returns the accessor of the mount."""
    client().sys.enable_auth_method("userpass", path=path)
    return client().sys.list_auth_methods()["data"][f"{path}/"]["accessor"]


class IdentityTests(unittest.TestCase):
    def test_entities(self):
        ana = identity().create_or_update_entity("Ana", metadata={"team": "blue"}, policies=["a"])["data"]["id"]
        identity().update_entity(ana, name="Anna")
        self.assertEqual(identity().read_entity_by_name("anna")["data"]["metadata"], {"team": "blue"})
        self.assertIn("Anna", identity().list_entities_by_name()["data"]["keys"])
        self.assertEqual(identity().list_entities()["data"]["key_info"][ana]["name"], "Anna")
        other = identity().create_or_update_entity_by_name("Ana")["data"]["id"]
        identity().merge_entities([other], ana)
        self.assertEqual(identity().read_entity(ana)["data"]["merged_entity_ids"], [other])
        identity().delete_entity_by_name("Anna")
        with self.assertRaises(exceptions.InvalidPath):
            identity().read_entity(ana)

    def test_login_has_the_policies_of_its_groups(self):
        accessor = enable_userpass("staff")
        client().auth.userpass.create_or_update_user("ben", password="pw", mount_point="staff")
        ben = identity().create_or_update_entity("ben")["data"]["id"]
        alias = identity().create_or_update_entity_alias("ben", ben, accessor)["data"]["id"]
        self.assertEqual(identity().lookup_entity(alias_id=alias)["data"]["id"], ben)
        team = identity().create_or_update_group("team", policies=["team"], member_entity_ids=[ben])["data"]["id"]
        identity().create_or_update_group_by_name("company", policies=["company"], member_group_ids=[team])
        auth = client().auth.userpass.login("ben", "pw", mount_point="staff")["auth"]
        self.assertEqual((auth["entity_id"], auth["identity_policies"]), (ben, ["company", "team"]))
        identity().delete_group_by_name("company")
        own = lambda: client(auth["client_token"])
        self.assertEqual(own().auth.token.lookup_self()["data"]["identity_policies"], ["team"])
        self.assertEqual(own().auth.token.renew_self()["auth"]["policies"], ["default", "team"])
        self.assertEqual(own().secrets.identity.read_entity(ben)["data"]["group_ids"], [team])
        identity().delete_entity_alias(alias)
        self.assertNotEqual(client().auth.userpass.login("ben", "pw", mount_point="staff")["auth"]["entity_id"], ben)

    def test_group_aliases(self):
        accessor = enable_userpass("directory")
        group = identity().create_or_update_group("admins", group_type="external")["data"]["id"]
        alias = identity().create_or_update_group_alias("CN=Admins", mount_accessor=accessor, canonical_id=group)
        alias = alias["data"]["id"]
        identity().update_group_alias(alias, "ops", mount_accessor=accessor)
        self.assertEqual(identity().lookup_group(alias_name="OPS", alias_mount_accessor=accessor)["data"]["id"], group)
        self.assertEqual(identity().read_group_alias(alias)["data"]["mount_path"], "auth/directory/")
        self.assertEqual(identity().list_group_aliases()["data"]["keys"], [alias])
        identity().delete_group_alias(alias)
        self.assertEqual(identity().read_group(group)["data"]["alias"], {})

    def test_token_role_names_an_entity(self):
        client().write_data("auth/token/roles/jobs", data={"allowed_entity_aliases": "job-*", "allowed_policies": "a"})
        create = lambda alias: client().auth.token.create(role_name="jobs", entity_alias=alias)["auth"]["entity_id"]
        self.assertEqual(create("job-1"), create("JOB-1"))
        self.assertNotEqual(create("job-1"), create("job-2"))
        with self.assertRaises(exceptions.InvalidRequest):
            create("admin")


if __name__ == "__main__":
    unittest.main(verbosity=2)
