"""hvac uses the methods jwt and oidc. The arguments are the URLs of three nodes."""

import os
import sys
from urllib.parse import parse_qsl, urlsplit

import hvac

from browser import visit

first, second, third = (
    hvac.Client(url, token=os.environ["TOKEN"], verify=os.environ["REQUESTS_CA_BUNDLE"]) for url in sys.argv[1:]
)

first.sys.enable_auth_method("jwt")
second.auth.jwt.configure(jwt_validation_pubkeys=[os.environ["PUBLIC_KEY"]])
third.auth.jwt.create_role(
    "ci", user_claim="sub", allowed_redirect_uris=[], bound_audiences=["vault"], token_policies=["ci"]
)
assert first.auth.jwt.read_config()["data"]["jwks_url"] == ""
assert first.auth.jwt.list_roles()["data"]["keys"] == ["ci"]
assert second.auth.jwt.read_role("ci")["data"]["bound_audiences"] == ["vault"]
assert third.auth.jwt.jwt_login("ci", os.environ["JWT"])["auth"]["policies"] == ["ci", "default"]
third.auth.token.renew_self()
first.auth.jwt.delete_role("ci")

redirect = f"http://localhost:{os.environ['PORT']}/oidc/callback"
url = first.auth.oidc.oidc_authorization_url_request("people", redirect)["data"]["auth_url"]
answer = dict(parse_qsl(urlsplit(visit(url, stop_at=redirect)).query))
nonce = dict(parse_qsl(urlsplit(url).query))["nonce"]
login = second.auth.oidc.oidc_callback(state=answer["state"], nonce=nonce, code=answer["code"])
assert login["auth"]["metadata"] == {"role": "people"}, login
