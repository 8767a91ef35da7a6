#!/usr/bin/env python3
"""Compares Keystead with HashiCorp Vault: runs the same commands against both and reports where the results differ.

    compare.py [--vault BIN] [--keystead BIN] [--client vault|keystead] [--all] [CASES...]

Each case file runs in a separate shell against a new development server of each program (plain HTTP on loopback).
Standard output, standard error and exit code of every command are compared. Ids, times and tokens are masked, and JSON
is compared by its fields and their types. Exit code: 0 if there are only accepted differences.

With `--client keystead`, the commands for Keystead use its own command line, under the name `vault`. That also shows the
differences between the two command lines.

A case file has one command per line. `!` in front marks setup that is not compared, `#` a comment. `@` marks a command
that only tests the command line: it runs only with `--client keystead`. A backslash at the end of a line continues the command. Every shell has
VAULT_ADDR and VAULT_TOKEN (a root token), and `api METHOD PATH [CURL OPTIONS]`, which sends a request and prints the
body, the status code, the content type and `Cache-Control`.

The cases for databases need the servers of tests/database: their addresses in PGURL_HOSTPORT and MYSQL_HOSTPORT, and their
clients on the PATH. `cargo test --test e2e compat:: -- --ignored` starts them.

accepted.txt lists the accepted differences. A comment (`#`) above them gives the reason. A rule is a command with its file
(`kv2: vault kv get secret/a`; `*` matches any text) or `~` and a regular expression: lines of output that match it
are not compared. A rule that matches no difference is an error.
"""
import argparse, difflib, hashlib, json, os, pathlib, random, re, shutil, socket, subprocess, sys, tempfile, time, urllib.request
from concurrent.futures import ThreadPoolExecutor

HERE = pathlib.Path(__file__).parent

MASKS = [(re.compile(pattern), name) for pattern, name in (
    (r"/\S+/run/home/", "HOME/"),
    (r"(script: line )\d+: kill: \(\d+\)", r"\1"),
    (r"hv[sbr]\.[A-Za-z0-9_-]{20,}", "TOKEN"),
    (r"\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", "UUID"),
    (r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d| [+-]\d{4} UTC)?", "TIME"),
    (r"\d\d [A-Z][a-z][a-z] \d\d \d\d:\d\d UTC", "TIME"),
    (r"\b(auth_)?[a-z]+(_[a-z]+)*_[0-9a-f]{8}\b", "ACCESSOR"),
    (r"\b(vault-cluster-)[0-9a-f]{8}\b", r"\1ID"),
    (r"\b[A-Za-z0-9]{24}\b", "ACCESSOR"),
    (r"\b(h[0-9a-f]{64}|[0-9a-f]{40})\b", "SALTED"),
    (r"\b1[78]\d{8}\b", "EPOCH"),
    # Remaining times of leases and tokens. Up to five minutes pass between two commands on a busy machine.
    (r"\b2764[78]\d\d\b", "2764800"),
    (r"\b(\d+)h5[5-9]m\d+s\b", lambda match: f"{int(match[1]) + 1}h"),
    (r"\b59m\d+s\b", "1h"),
    (r"\b([1-4]?9)m\d+s\b", lambda match: f"{int(match[1]) + 1}m"),
    (r"\b35[4-9]\d\b", "3600"),
    (r"v[0-9.]+(-dev)?\+builtin(\.vault|\.keystead)?", "PLUGIN_VERSION"),
    # The databases had other ports when Vault's results were cached.
    (r"(@|@tcp\()127\.0\.0\.1:\d{4,5}", r"\1DATABASE"),
    # Vault prints headers in any order.
    (r' -H "X-Vault-(Request: true|Token: \$\(vault print token\))"', ""),
    (r" +", " "),
    (r"-{3,}", "---"),
)]

SHELL = r"""
api() {
  local method=$1 path=$2; shift 2
  curl -s --path-as-is -X "$method" -H "X-Vault-Token: $VAULT_TOKEN" "$VAULT_ADDR/v1/$path" "$@" \
    -w '\n%{http_code} %{content_type} %header{cache-control}\n'
}
"""


def free_port():
    """Returns a free port whose successor is free, too, for the cluster port. The range is below the ephemeral ports."""
    while True:
        port = random.randrange(20000, 32000, 2)
        try:
            for number in (port, port + 1):
                with socket.socket() as s:
                    s.bind(("127.0.0.1", number))
            return port
        except OSError:
            pass


class Server:
    """A development server with the root token `root`."""

    def __init__(self, binary, work):
        self.address = f"127.0.0.1:{free_port()}"
        self.url = f"http://{self.address}"
        log = work / "server.log"
        with open(log, "wb") as out:
            self.process = subprocess.Popen(
                [binary, "server", "-dev", f"-dev-listen-address={self.address}", "-dev-root-token-id=root",
                 "-dev-no-store-token"],
                stdout=out, stderr=out, stdin=subprocess.DEVNULL, env=environment(work))
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline and self.process.poll() is None:
            try:
                request = urllib.request.Request(f"{self.url}/v1/secret/config", headers={"X-Vault-Token": "root"})
                urllib.request.urlopen(request, timeout=5).close()
                return
            except OSError:
                time.sleep(0.05)
        self.stop()
        raise RuntimeError(f"{binary} did not start:\n{log.read_text(errors='replace')[-2000:]}")

    def stop(self):
        self.process.kill()
        self.process.wait()


def environment(home):
    """Returns the environment without variables of Vault, Keystead and proxies. `home` is also for temporary files."""
    return {k: v for k, v in os.environ.items()
            if not k.startswith(("VAULT_", "KEYSTEAD_")) and not k.lower().endswith("_proxy")} | {"HOME": str(home), "TMPDIR": str(home)}


def read_cases(path, own_client):
    """Returns the commands of a case file, each with its here-document."""
    commands, joined, lines = [], "", iter(path.read_text().splitlines())
    for line in lines:
        if line.endswith("\\"):
            joined += line + "\n"
            continue
        line, joined = joined + line, ""
        if here := re.search(r"<<'?(\w+)'?\s*$", line):
            for more in lines:
                line += "\n" + more
                if more == here[1]:
                    break
        if line.strip() and not line.startswith("#") and (own_client or not line.startswith("@")):
            commands.append(line.removeprefix("@"))
    return commands


def vault_results(commands, vault):
    """Returns the cache file for Vault's results. They are reused for the same commands and the same program, because
    Vault's client takes most of the time."""
    stat = vault.stat()
    key = json.dumps([commands, SHELL, str(vault), stat.st_size, stat.st_mtime])
    cache = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache")
    return cache / "keystead-tests" / f"vault-{hashlib.sha256(key.encode()).hexdigest()[:16]}.json"


def run_vault(commands, vault, work):
    file = vault_results(commands, vault)
    return json.loads(file.read_text()) if file.exists() else run(commands, vault, vault, work)


def run(commands, binary, client, work):
    """Runs the commands in one shell, so that they share variables. Returns output, errors and exit code of each."""
    home, path = work / "run" / "home", work / "bin"
    home.mkdir(parents=True)
    path.mkdir()
    (path / "vault").symlink_to(client)
    server = Server(binary, work)
    try:
        script = SHELL
        for n, command in enumerate(commands):
            script += (f"exec 8>out.{n} 9>err.{n}\n{{\n{command.removeprefix('!')}\n}} >&8 2>&9 </dev/null\n"
                       f"echo $? >code.{n}\nexec 8>&- 9>&-\n")
        (work / "run" / "script").write_text(script)
        # GOMAXPROCS and GOGC make Vault's client a quarter faster.
        env = environment(home) | {"VAULT_ADDR": server.url, "VAULT_TOKEN": "root", "NO_COLOR": "1",
                                   "PATH": f"{path}:{os.environ['PATH']}", "GOMAXPROCS": "1", "GOGC": "off"}
        subprocess.run(["bash", "script"], cwd=work / "run", env=env, timeout=600)
    finally:
        server.stop()

    def read(name):
        file = work / "run" / name
        text = file.read_text(errors="replace") if file.exists() else "<missing>"
        return text.replace(server.url, "URL").replace(server.address, "ADDRESS")
    return [{"exit code": read(f"code.{n}"), "stdout": read(f"out.{n}"), "stderr": read(f"err.{n}")}
            for n in range(len(commands))]


class Number(str):
    """A number of a JSON document in its original spelling."""


def fields(text):
    """Returns the lines of a text. JSON is converted to one line for each field, sorted by name."""
    try:
        return flatten("", json.loads(text, parse_int=Number, parse_float=Number))
    except ValueError:
        lines = text.splitlines()
    if len(lines) > 1 and lines[0].startswith("{"):
        return fields(lines[0]) + [line for line in lines[1:] if line]
    return lines


def flatten(name, value):
    if isinstance(value, (dict, list)) and value:
        items = sorted(value.items()) if isinstance(value, dict) else [(f"[{n}]", v) for n, v in enumerate(value)]
        return [line for key, item in items for line in flatten(f"{name}.{key}", item)]
    return [f"{name} = {value if isinstance(value, Number) else json.dumps(value, ensure_ascii=False)}"]


def mask(line):
    for pattern, name in MASKS:
        line = pattern.sub(name, line)
    return line.rstrip()


class Accepted:
    """The rules of accepted.txt. `used` contains the rules that matched a difference."""

    def __init__(self, file):
        self.commands, self.lines, self.used = {}, {}, set()
        for rule in file.read_text().splitlines():
            if rule.startswith("~ "):
                self.lines[rule] = re.compile(rule[2:])
            elif rule and not rule.startswith("#"):
                self.commands[rule] = re.compile(".*".join(map(re.escape, rule.split("*"))), re.DOTALL)

    def without_lines(self, ours, theirs):
        """Removes the lines that a rule excludes from both outputs."""
        for rule, pattern in self.lines.items():
            found = [[line for line in lines if pattern.search(line)] for lines in (ours, theirs)]
            if found[0] != found[1]:
                self.used.add(rule)
                ours, theirs = ([line for line in lines if not pattern.search(line)] for lines in (ours, theirs))
        return ours, theirs

    def command(self, command):
        rules = [rule for rule, pattern in self.commands.items() if pattern.fullmatch(command)]
        self.used.update(rules)
        return bool(rules)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keystead", default="target/debug/keystead")
    parser.add_argument("--vault", default=os.environ.get("KEYSTEAD_TESTS_VAULT") or shutil.which("vault"))
    parser.add_argument("--client", choices=["vault", "keystead"], default="vault")
    parser.add_argument("--all", action="store_true", help="show accepted differences, too")
    parser.add_argument("cases", nargs="*", type=pathlib.Path)
    args = parser.parse_args()
    if not args.vault:
        sys.exit("vault is not on the PATH; use --vault")
    keystead, vault = pathlib.Path(args.keystead).resolve(), pathlib.Path(args.vault).resolve()
    own_client = args.client == "keystead"
    accepted = Accepted(HERE / "accepted.txt")
    files = args.cases or sorted(file for file in HERE.glob("*.txt") if file.name != "accepted.txt")
    cases = [(file.stem, read_cases(file, own_client)) for file in files]

    counts = {"alike": 0, "accepted": 0, "different": 0}
    with tempfile.TemporaryDirectory() as top, ThreadPoolExecutor(2 * (os.cpu_count() or 1)) as pool:
        def directory(name):
            work = pathlib.Path(top) / name
            work.mkdir()
            return work
        client = keystead if own_client else vault
        results = [(pool.submit(run_vault, commands, vault, directory(f"{name}-vault")),
                    pool.submit(run, commands, keystead, client, directory(f"{name}-keystead")))
                   for name, commands in cases]
        for (name, commands), (theirs, ours) in zip(cases, results):
            for command, old, new in zip(commands, theirs.result(), ours.result()):
                if not command.startswith("!"):
                    counts[compare(f"{name}: {command}", old, new, accepted, args.all)] += 1
    stale = [rule for rule in accepted.lines | accepted.commands if rule not in accepted.used]
    if args.cases or own_client:
        stale = []
    for rule in stale:
        print(f"\nUNUSED RULE (remove it from accepted.txt): {rule}")
    print("\n" + ", ".join(f"{count} {what}" for what, count in counts.items()))
    if counts["different"] or stale:
        print("Usually Keystead must be changed. If a difference is intended, add a rule and its reason to "
              "tests/compat/accepted.txt.")
        sys.exit(1)
    for (_, commands), (theirs, _) in zip(cases, results):
        file = vault_results(commands, vault)
        file.parent.mkdir(parents=True, exist_ok=True)
        partial = file.with_suffix(f".{os.getpid()}")
        partial.write_text(json.dumps(theirs.result()))
        partial.rename(file)


def compare(command, old, new, accepted, show_all):
    """Compares the results of one command and prints differences. Returns `alike`, `accepted` or `different`."""
    old, new = ({part: [mask(line) for line in fields(text)] for part, text in result.items()} for result in (old, new))
    if old == new:
        return "alike"
    differences = []
    for part in old:
        ours, theirs = accepted.without_lines(new[part], old[part])
        if ours != theirs:
            rows = list(difflib.unified_diff(theirs, ours, lineterm="", n=0))[2:]
            rows = [f"     {row[:400]}" for row in rows if not row.startswith("@@")]
            differences.append(f"   {part} (- vault, + keystead)\n" + "\n".join(rows[:20]))
    known = not differences or accepted.command(command)
    if not known or show_all:
        print(f"\n{'ACCEPTED' if known else 'DIFFERENT'}: {command}\n" + "\n".join(differences))
    return "accepted" if known else "different"


if __name__ == "__main__":
    main()
