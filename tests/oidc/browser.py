"""A user who opens a URL of provider.mjs, logs in as ana, and confirms every form."""

import html
import re
import sys
from urllib.parse import urljoin

import requests


def visit(url, stop_at=None):
    """Returns the last URL. It does not open one that begins with stop_at."""
    session = requests.Session()
    page = session.get(url, allow_redirects=False)
    for _ in range(30):
        if page.is_redirect:
            url = urljoin(page.url, page.headers["Location"])
            if stop_at and url.startswith(stop_at):
                return url
            page = session.get(url, allow_redirects=False)
            continue
        assert page.ok, page.text
        form = re.search(r'<form[^>]* action="([^"]*)"(.*?)</form>', page.text, re.DOTALL)
        if not form:
            return page.url
        hidden = re.findall(r'type="hidden" name="([^"]*)" value="([^"]*)"', form[2])
        fields = {name: html.unescape(value) for name, value in hidden} | {"login": "ana", "password": "any"}
        page = session.post(urljoin(page.url, html.unescape(form[1])), fields, allow_redirects=False)
    raise AssertionError(f"the login does not end: {page.text}")


if __name__ == "__main__":
    visit(sys.argv[1])
