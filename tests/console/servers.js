// The real servers of the tests: Keystead's nodes, slapd and an OIDC provider.
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import https from "node:https";
import net from "node:net";
import { text } from "node:stream/consumers";
import { expect } from "@playwright/test";

/** Maximum time for one step of a test. */
export const DEADLINE_MS = 60_000;

const { KEYSTEAD_BIN, KEYSTEAD_TESTS_DATA, KEYSTEAD_TESTS_TOOLS } = process.env;

/** Repeats a function until it does not throw. */
export const until = (check) => expect(check).toPass({ timeout: DEADLINE_MS, intervals: [100, 250] });

// Outgoing connections use higher ports, so none takes the port of a node that restarts.
let nextPort = 20_000 + Math.floor(Math.random() * 10_000);

async function freePort() {
  const port = nextPort++;
  const server = net.createServer().listen(port, "127.0.0.1");
  if (!(await once(server, "listening").catch(() => false))) return freePort();
  await once(server.close(), "close");
  return port;
}

/** Three nodes with TLS. The second and the third join the first. */
export class Cluster {
  directory = fs.mkdtempSync(`${KEYSTEAD_TESTS_DATA}/cluster-`);
  nodes = [];
  keys = [];
  rootToken = "";
  #processes = new Map();

  /** Writes the certificates and the configuration files. It starts no node. */
  async configure() {
    this.keystead("tls", "ca");
    this.keystead("tls", "cert", "-ip=127.0.0.1", "-dns=localhost");
    this.ca = fs.readFileSync(`${this.directory}/ca.pem`, "utf8");
    for (const name of ["vault-1", "vault-2", "vault-3"]) {
      const [port, clusterPort] = [await freePort(), await freePort()];
      const url = `https://127.0.0.1:${port}`;
      const join = this.nodes.length === 0 ? "" : `retry_join {
        leader_api_addr     = "${this.url}"
        leader_ca_cert_file = "${this.directory}/ca.pem"
      }`;
      fs.writeFileSync(`${this.directory}/${name}.hcl`, `
        ui            = true
        api_addr      = "${url}"
        cluster_addr  = "https://127.0.0.1:${clusterPort}"
        disable_mlock = true
        storage "raft" {
          path    = "${this.directory}/${name}"
          node_id = "${name}"
          snapshot_directory = "${this.directory}/snapshots"
          # A busy machine must not cause an election.
          performance_multiplier = 5
          ${join}
        }
        listener "tcp" {
          address         = "127.0.0.1:${port}"
          cluster_address = "127.0.0.1:${clusterPort}"
          tls_cert_file   = "${this.directory}/cert.pem"
          tls_key_file    = "${this.directory}/cert-key.pem"
        }`);
      this.nodes.push({ name, port, url });
    }
  }

  /** The address of the first node. */
  get url() {
    return this.nodes[0].url;
  }

  /** Runs a command of Keystead, and returns its output. */
  keystead(...args) {
    const env = { ...process.env, VAULT_TOKEN: this.rootToken };
    return execFileSync(KEYSTEAD_BIN, args, { cwd: this.directory, env, encoding: "utf8", stdio: "pipe" });
  }

  /** Sends a request to the API, by default with the root token to the first node. */
  async request(method, path, body, { node = this.nodes[0], token = this.rootToken, headers } = {}) {
    const options = { method, ca: this.ca, agent: false, signal: AbortSignal.timeout(DEADLINE_MS) };
    const request = https.request(`${node.url}/v1/${path}`, { ...options, headers: headers ?? { "x-vault-token": token } });
    const [response] = await once(request.end(JSON.stringify(body)), "response");
    return { ...JSON.parse((await text(response)) || "{}"), status: response.statusCode };
  }

  /** Like `request`, but it has to succeed. Returns the `auth`, the `data` or the whole response. */
  async call(method, path, body, options) {
    const response = await this.request(method, path, body, options);
    if (response.status >= 300) throw new Error(`${method} ${path}: ${JSON.stringify(response)}`);
    return response.auth ?? response.data ?? response;
  }

  read = (path, options) => this.call("GET", path, undefined, options);
  write = (path, body = {}, options) => this.call("POST", path, body, options);
  sealStatus = (node) => this.read("sys/seal-status", { node });

  /** Returns a new token with these policies. */
  async token(...policies) {
    return (await this.write("auth/token/create", { policies })).client_token;
  }

  async start(...nodes) {
    for (const { name, port } of nodes) await this.#serve(name, port, KEYSTEAD_BIN, ["server", `-config=${name}.hcl`]);
    for (const node of nodes) await until(() => this.sealStatus(node));
  }

  /** Starts, initializes and unseals all nodes by the API. */
  async startUnsealed() {
    await this.start(this.nodes[0]);
    const answer = await this.write("sys/init", { secret_shares: 5, secret_threshold: 3 });
    [this.keys, this.rootToken] = [answer.keys_base64, answer.root_token];
    await this.unseal(this.nodes[0]);
    await this.start(...this.nodes.slice(1));
    for (const node of this.nodes.slice(1)) await this.unseal(node);
    await this.untilHealthy();
  }

  async unseal(node) {
    await this.untilInitialized(node);
    for (const key of this.keys.slice(0, 3)) await this.write("sys/unseal", { key }, { node });
    await until(() => this.read("sys/mounts", { node }));
  }

  /** Waits until a node takes keys. A new node first has to find the cluster. */
  untilInitialized(node) {
    return until(async () => expect(await this.sealStatus(node)).toMatchObject({ initialized: true }));
  }

  /** Waits until each node serves requests, and knows that all three are unsealed voters. */
  async untilHealthy() {
    const member = { voter: true, state: "unsealed" };
    for (const node of this.nodes) {
      await until(async () => {
        await this.read("sys/mounts", { node });
        expect((await this.read("sys/ha/nodes", { node })).nodes).toMatchObject([member, member, member]);
      });
    }
  }

  async leader() {
    let leader;
    await until(async () => {
      const { leader_address } = await this.read("sys/leader");
      expect((leader = this.nodes.find((node) => node.url === leader_address))).toBeDefined();
    });
    return leader;
  }

  /** Starts slapd with the user `lena` in the group `developers`. Returns the auth method's configuration. */
  async startLdap() {
    const unpacked = `${KEYSTEAD_TESTS_TOOLS}/slapd`;
    const root = fs.existsSync(`${unpacked}/usr/sbin/slapd`) ? unpacked : "";
    const libraries = `${root}/usr/lib/${execFileSync("uname", ["-m"], { encoding: "utf8" }).trim()}-linux-gnu`;
    const [slapd, env] = [`${root}/usr/sbin/slapd`, { LD_LIBRARY_PATH: libraries }];
    const [base, port] = ["dc=example,dc=org", await freePort()];
    fs.mkdirSync(`${this.directory}/ldap`);
    fs.writeFileSync(`${this.directory}/slapd.conf`, [
      ...["core", "cosine", "inetorgperson"].map((name) => `include "${root}/etc/ldap/schema/${name}.schema"`),
      `modulepath "${root}/usr/lib/ldap"\nmoduleload back_mdb`,
      `database mdb\nsuffix ${base}\ndirectory "${this.directory}/ldap"\ndbnosync\n`,
    ].join("\n"));
    const input = [
      `dn: ${base}\nobjectClass: domain\n`,
      `dn: uid=lena,${base}\nobjectClass: inetOrgPerson\ncn: Lena\nsn: Berg\nuserPassword: lena-password\n`,
      `dn: cn=developers,${base}\nobjectClass: groupOfNames\nmember: uid=lena,${base}\n`,
    ].join("\n");
    execFileSync(slapd, ["-T", "add", "-f", "slapd.conf"], { cwd: this.directory, env, input, stdio: "pipe" });
    await this.#serve("slapd", port, slapd, ["-d0", "-f", "slapd.conf", "-h", `ldap://127.0.0.1:${port}`], env);
    return { url: `ldap://127.0.0.1:${port}`, userdn: base, userattr: "uid", groupdn: base };
  }

  /** Starts an OIDC provider. Returns the auth method's configuration. */
  async startOidc(callback) {
    const port = await freePort();
    const args = [`${__dirname}/provider.mjs`, port, callback, "cert.pem", "cert-key.pem"];
    await this.#serve(`provider-${port}`, port, process.execPath, args);
    return {
      oidc_discovery_url: `https://localhost:${port}`,
      oidc_discovery_ca_pem: this.ca,
      oidc_client_id: "keystead",
      oidc_client_secret: "client-secret",
    };
  }

  async #serve(name, port, program, args, env) {
    const log = fs.openSync(`${this.directory}/${name}.log`, "a");
    const child = spawn(program, args, { cwd: this.directory, env, stdio: ["ignore", log, log] });
    fs.closeSync(log);
    this.#processes.set(name, { child, ended: once(child, "exit") });
    await until(async () => {
      const socket = net.connect(port, "127.0.0.1");
      await once(socket, "connect").finally(() => socket.destroy());
    });
  }

  /** Ends nodes with SIGKILL. */
  async kill(...nodes) {
    const processes = nodes.map(({ name }) => this.#processes.get(name));
    for (const { child } of processes) child.kill("SIGKILL");
    for (const { ended } of processes) await ended;
  }

  /** Prints the end of each server's log. */
  printLogs() {
    for (const name of this.#processes.keys()) {
      const lines = fs.readFileSync(`${this.directory}/${name}.log`, "utf8").split("\n");
      console.log(`== ${name}\n${lines.slice(-15).join("\n")}`);
    }
  }

  async remove() {
    await this.kill(...[...this.#processes.keys()].map((name) => ({ name })));
    fs.rmSync(this.directory, { recursive: true });
  }
}
