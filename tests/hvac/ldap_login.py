"""hvac drives the auth method ldap on each node. tests/e2e/logins/ldap starts the servers."""

import os

import hvac

for number, url in enumerate(os.environ["KEYSTEAD_URLS"].split(",")):
    root = hvac.Client(url=url, verify=os.environ["VAULT_CACERT"])
    ldap, mount = root.auth.ldap, {"mount_point": f"directory{number}"}
    root.sys.enable_auth_method("ldap", path=mount["mount_point"])
    ldap.configure(
        url=os.environ["LDAP_URL"],
        binddn="cn=keystead,dc=example,dc=org",
        bindpass="search-secret",
        userdn="ou=people,dc=example,dc=org",
        userattr="uid",
        groupdn="ou=groups,dc=example,dc=org",
        **mount,
    )
    config = ldap.read_configuration(**mount)["data"]
    assert config["userattr"] == "uid" and "bindpass" not in config, config

    ldap.create_or_update_group("Dev", policies=["B", "a"], **mount)
    assert ldap.read_group("DEV", **mount)["data"] == {"policies": ["a", "b"]}
    assert ldap.list_groups(**mount)["data"]["keys"] == ["dev"]
    ldap.create_or_update_user("Ana", policies=["c"], groups=["X", "y"], **mount)
    assert ldap.read_user("ana", **mount)["data"] == {"groups": "x,y", "policies": ["c"]}
    assert ldap.list_users(**mount)["data"]["keys"] == ["ana"]

    ana = hvac.Client(url=url, verify=os.environ["VAULT_CACERT"], token="")
    auth = ana.auth.ldap.login("ana", "pw-ana", **mount)["auth"]
    assert auth["policies"] == ["a", "b", "c", "default"], auth
    assert ana.auth.token.renew_self()["auth"]["entity_id"] == auth["entity_id"]
    try:
        ana.auth.ldap.login("ana", "wrong", **mount)
        raise AssertionError("a wrong password was accepted")
    except hvac.exceptions.InvalidRequest:
        pass

    ldap.delete_user("ana", **mount)
    ldap.delete_group("dev", **mount)
    assert ana.auth.ldap.login("ana", "pw-ana", **mount)["auth"]["policies"] == ["default"]
