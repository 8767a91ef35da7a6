"""auto_join, with moto in place of EC2, and with the API server of Kubernetes."""

import json
import logging
import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import requests
from harness import RECOVERY, SHAMIR, Node, block, contains, create_certificate, main, run, wait, write

SEAL = block('seal "static"', current_key="hunter2-" * 4, current_key_id="a")


def spawn(name, *command, **variables):
    with open(f"{name}.log", "w") as log:
        subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | variables)


def refuses_init(node, *reason):
    """Tries again only while the node refuses for another reason, such as a timeout."""

    def attempt():
        response = node.call("PUT", "sys/init", **(SHAMIR if node.status()["type"] == "shamir" else RECOVERY))
        if response.status_code != 400:
            raise RuntimeError(f"{reason}: {response.text}")
        return contains(response.text, *reason)

    wait(reason, attempt)


def aws():
    import boto3

    moto = "http://127.0.0.1:5000"
    query = f'provider=aws region=us-east-1 endpoint={moto} tag_key=vault tag_value="a b"'
    join = block("retry_join", auto_join=f"{query} access_key_id=a secret_access_key=hunter2", auto_join_scheme="http")
    a, b, c = nodes = [Node().start(SEAL, join), Node(), Node()]
    refuses_init(a, "auto_join fails: no answer from 127.0.0.1")
    contains(str(a.status()), "auto_join fails", "Do not run `operator init`")
    spawn("moto", sys.executable, "-m", "moto.server", MOTO_EC2_LOAD_DEFAULT_AMIS="false")
    wait("moto", lambda: requests.get(f"{moto}/moto-api/"))
    session = boto3.Session("a", "b", region_name="us-east-1")
    ec2, iam = (session.client(service, endpoint_url=moto) for service in ("ec2", "iam"))

    def instance(ip, value="a b"):
        tags = [{"ResourceType": "instance", "Tags": [{"Key": "vault", "Value": value}]}]
        created = ec2.run_instances(ImageId="ami-1", MinCount=1, MaxCount=1, PrivateIpAddress=ip, TagSpecifications=tags)
        return [created["Instances"][0]["InstanceId"]]

    instance("192.0.2.1", "other")
    refuses_init(a, "does not find this node")
    instance(b.ip)
    refuses_init(a, "does not find this node")
    instance(a.ip)
    unreachable = instance("192.0.2.2")
    refuses_init(a, "finds http://192.0.2.2:8200, which does not answer")
    ec2.stop_instances(InstanceIds=unreachable)

    # An instance whose server has not started yet does not prevent the initialization.
    instance("10.0.0.99")
    instance(c.ip)
    b.start(SEAL, join)
    c.start(SEAL, block("retry_join", auto_join=query, auto_join_scheme="http"), AWS_ACCESS_KEY_ID="a", AWS_SECRET_ACCESS_KEY="hunter2")
    with ThreadPoolExecutor() as pool:
        init_all = lambda: [it for it in pool.map(lambda node: node.call("PUT", "sys/init", **RECOVERY), nodes) if it.ok]
        (only,) = wait("an initialization", init_all)
    Node.token = only.json()["root_token"]
    for node in nodes:
        node.serves()

    iam.create_user(UserName="node")
    policy = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "ec2:DescribeInstances", "Resource": "*"}]}
    iam.put_user_policy(UserName="node", PolicyName="p", PolicyDocument=json.dumps(policy))
    key = iam.create_access_key(UserName="node")["AccessKey"]
    # From now on, moto checks signatures and policies.
    requests.post(f"{moto}/moto-api/reset-auth", data="0")
    late, signed = Node().start(SEAL), f"{query} access_key_id={key['AccessKeyId']} secret_access_key="
    for text, expected in [
        (query, "must not have endpoint"),
        ("provider=k8s kubeconfig=/etc/passwd", "must not have kubeconfig"),
        ("provider=gce", "only aws (EC2) and k8s"),
        (signed + "hunter2", "allow ec2:DescribeInstances"),
        (signed.replace("a b", "other") + key["SecretAccessKey"], "finds no unsealed member"),
        (signed + key["SecretAccessKey"], "Joined true"),
    ]:
        wait(expected, lambda: contains(late.cli("operator", "raft", "join", "-auto-join-scheme=http", text), expected))
    late.serves()


def start_ec2(listed):
    """Serves the metadata of an instance with an IAM role, and lists one address on each page."""
    from flask import Flask, request
    from werkzeug.serving import make_server

    app = Flask(__name__)

    @app.route("/latest/<path:path>", methods=["GET", "PUT"])
    def metadata(path):
        keys = {"AccessKeyId": "id", "SecretAccessKey": "hunter2", "Token": "hunter2", "Expiration": "2100-01-01T00:00:00Z"}
        answers = {"token": "hunter2", "region": "eu-west-1", "security-credentials": "role", "role": keys}
        return answers[Path(path).name]

    @app.post("/")
    def describe_instances():
        assert "/eu-west-1/ec2/" in request.headers["Authorization"] and request.headers["X-Amz-Security-Token"]
        first, *rest = request.form.get("NextToken", "").split() or listed[:] or [""]
        item = f"<item><instancesSet><item><privateIpAddress>{first}</privateIpAddress></item></instancesSet></item>"
        return f"<R><reservationSet>{item}</reservationSet><nextToken>{' '.join(rest)}</nextToken></R>"

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    threading.Thread(target=make_server("169.254.169.254", 80, app, threaded=True).serve_forever, daemon=True).start()


def second_vault():
    start_ec2(listed := [])
    query = "provider=aws endpoint=http://169.254.169.254 tag_key=a tag_value=b"
    join = block("retry_join", auto_join=query, auto_join_scheme="http")
    misplaced = block("retry_join", leader_api_addr="provider=aws secret_access_key=hunter2")
    for text, expected in (join, "it finds no nodes"), (misplaced, 'belongs in "auto_join"'):
        node = Node().configure("", text)
        wait(expected, lambda: contains(node.cli("operator", "diagnose", node.config), expected))

    # The tags appear just before the requests, so the lists that the nodes have are out of date.
    nodes = [Node().start("", join) for _ in range(3)]
    together = threading.Barrier(len(nodes))

    def init(node):
        together.wait()
        listed.append(node.ip)
        return node.call("PUT", "sys/init", **SHAMIR).ok and node

    with ThreadPoolExecutor(len(nodes)) as pool:
        (member,) = wait("an initialization", lambda: list(filter(None, pool.map(init, nodes))))
    for node in set(nodes) - {member}:
        node.stop()

    # The only member restarts, and then loses its address.
    empty = Node()
    listed[:] = member.ip, empty.ip
    empty.start("", join).logs(f"{member.url}: Vault is sealed")
    member.stop()
    refuses_init(empty, f"has found one on {member.url}")
    empty.logs("connection refused")
    listed.remove(member.ip)
    refuses_init(empty, f"has found one on {member.url}", "restart this node")
    empty.start("", join)
    wait("a new vault", lambda: empty.init(**SHAMIR))


def kubectl(line, *more):
    return run("kubectl", "--kubeconfig=admin", "--namespace=vault", *line.split(), *more)


def start_kubernetes():
    spawn("etcd", "etcd", "--unsafe-no-fsync")
    flags = f"""--etcd-servers=http://127.0.0.1:2379 --cert-dir=apiserver --advertise-address=10.0.0.1
        --token-auth-file={write("tokens", "hunter2,admin,1,system:masters")} --authorization-mode=RBAC
        --service-account-issuer=https://test --service-account-key-file=tls.pem --client-ca-file=client.pem
        --service-account-signing-key-file=tls.key"""
    run(*"""openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /O=system:masters/CN=a
        -keyout client.key -out client.pem""".split())
    spawn("apiserver", "kube-apiserver", *flags.split())
    headers = {"Authorization": "Bearer hunter2"}
    wait("the API server", lambda: requests.get("https://10.0.0.1:6443/readyz", headers=headers, verify=False))
    kubectl("config set-cluster a --server=https://10.0.0.1:6443 --certificate-authority=apiserver/apiserver.crt")
    kubectl("config set-credentials a --client-certificate=client.pem --client-key=client.key --embed-certs")
    kubectl("config set-context a --cluster=a --user=a")
    kubectl("config use-context a")
    kubectl("create namespace vault")
    kubectl("create serviceaccount default")
    write("secrets/kubernetes.io/serviceaccount/token", kubectl("create token default"))
    write("secrets/kubernetes.io/serviceaccount/ca.crt", Path("apiserver/apiserver.crt").read_text())
    os.environ.update(KUBERNETES_SERVICE_HOST="10.0.0.1", KUBERNETES_SERVICE_PORT="6443")


def pod(ip, app="vault", phase="Running", host="192.0.2.9"):
    """Creates a pod that is not ready, as that of a sealed node."""
    name = "pod-" + ip.replace(".", "-")
    kubectl(f"run {name} --image=keystead --labels=app={app}")
    status = {"phase": phase, "podIP": ip, "hostIP": host, "conditions": [{"type": "Ready", "status": "False"}]}
    kubectl(f"patch pod {name} --subresource=status -p", json.dumps({"status": status}))


def kubernetes():
    create_certificate("vault")
    start_kubernetes()
    query = 'provider=k8s namespace=vault label_selector="app in (vault)"'
    tls = {"leader_ca_cert_file": "ca.pem", "leader_tls_servername": "vault"}
    join = block("retry_join", auto_join=query, **tls)
    a, b, c = Node(tls=True).start("", join), Node(tls=True), Node(tls=True).start()
    refuses_init(a, "allow `list` on its pods")
    by_host = "provider=k8s namespace=vault field_selector=status.phase=Pending host_network=true"
    trust = {"leader_ca_cert": Path("ca.pem").read_text(), "leader_tls_servername": "vault"}
    assert c.ok("POST", "sys/storage/raft/join", auto_join=by_host, retry=True, **trust) == {"joined": False}
    kubectl("create role list --verb=list --resource=pods")
    kubectl("create rolebinding list --role=list --serviceaccount=vault:default")
    pod("192.0.2.1", phase="Failed")
    pod("192.0.2.2", app="other", phase="Pending", host="10.0.0.101")
    pod(a.ip)
    pod(b.ip)
    with socket.create_server((b.ip, 8200)):
        refuses_init(a, f"finds {b.url}, which does not answer: timeout")
    key = wait("the initialization", lambda: a.init(**SHAMIR))["keys"][0]
    refuses_init(b.start("", block("retry_join", auto_join=query, leader_ca_cert_file="ca.pem")), "set leader_tls_servername")
    refuses_init(b.start("", block("retry_join", auto_join=f"{query} kubeconfig=admin", **tls)), f"initialized on {a.url}")

    def unseal(*nodes):
        for node in nodes:
            wait("the unseal", lambda: node.ok("PUT", "sys/unseal", key=key))
        for node in nodes:
            node.serves()

    unseal(a, b)
    # All members get new addresses at once. The search of the third node then succeeds, too.
    for node, ip in (a, "10.0.0.101"), (b, "10.0.0.102"):
        node.stop()
        node.ip = ip
        pod(ip)
    unseal(a.start("", join), b.start("", join))
    unseal(c)
    c.stop()
    contains(c.configure("", join).cli("operator", "raft", "rebuild", c.config), a.url)


main(globals())
