#!/usr/bin/env python3
"""Compares which CSRs of older tools, and which parameters of connection_url, Keystead and HashiCorp Vault accept.

    foreign_formats.py [--vault BIN] [--keystead BIN] POSTGRESQL MARIADB

The arguments are the addresses of two servers from tests/database. Where Keystead refuses what Vault accepts, its
message must say "not supported". Exit code: 0 if only the patterns of foreign_formats.accepted differ.
"""
import base64, subprocess

from input_forms import Differences, arguments, both_servers

KEYS = {"rsa": "RSA", "rsa-e3": "RSA -pkeyopt rsa_keygen_pubexp:3", "rsa-2560": "RSA -pkeyopt rsa_keygen_bits:2560",
        "ed25519": "ED25519", **{f"p{bits}": f"EC -pkeyopt ec_paramgen_curve:P-{bits}" for bits in (224, 256, 384, 521)}}
POSTGRESQL = """
    application_name=a%20b application_name= fallback_application_name=a connect_timeout=0 connect_timeout=10 client_encoding=UTF8
    sslmode=disable sslmode=allow sslmode=prefer sslmode= sslsni=0 sslpassword=a sslrootcert= sslnegotiation=postgres sslinline=false
    sslcompression=0 channel_binding=disable channel_binding=prefer gssencmode=disable krbsrvname=postgres krbspn=a passfile=/dev/null
    servicefile=/dev/null target_session_attrs=any target_session_attrs=read-write target_session_attrs=primary
    target_session_attrs=prefer-standby target_session_attrs=read-only&default_transaction_read_only=on search_path=a,b
    options=-c%20search_path%3Da TimeZone=UTC timezone=Europe/Berlin statement_timeout=5000 DateStyle=ISO,%20MDY a.b=c dbname=postgres
    database=postgres statement_cache_capacity=0 statement_cache_mode=describe description_cache_capacity=0 prefer_simple_protocol=true
    default_query_exec_mode=simple_protocol min_read_buffer_size=8192 keepalives=1 tcp_user_timeout=100 binary_parameters=yes
    min_protocol_version=3.0 max_protocol_version=3.0 require_auth=scram-sha-256 sslmode=disable&"""
MYSQL = """
    allowAllFiles=true allowCleartextPasswords=true allowNativePasswords=true allowOldPasswords=1 charset=utf8mb4,utf8
    checkConnLiveness=false collation=utf8mb4_general_ci clientFoundRows=true columnsWithAlias=true compress=true interpolateParams=true
    loc=Europe%2FBerlin maxAllowedPacket=0 multiStatements=true parseTime=True readTimeout=30s rejectReadOnly=true timeout=5s
    writeTimeout=1m timeTruncate=1s connectionAttributes=a:b tls=false tls=preferred tls=FALSE autocommit=true sql_mode=ANSI
    tls=skip-verify&allowFallbackToPlaintext=true time_zone=%27%2B00%3A00%27 sql_mode='ANSI_QUOTES,STRICT_ALL_TABLES' flag timeout=5s&"""


def der(tag, *parts):
    body = b"".join(parts)
    size = len(body).to_bytes(1 + (len(body) > 255), "big")
    return bytes([tag]) + (size if len(body) < 128 else bytes([128 + len(size)]) + size) + body


def oid(text):
    return der(6, bytes.fromhex(text))


def requests(openssl):
    """Yields the name and the PEM of each CSR."""
    for key, algorithm in KEYS.items():
        openssl(f"genpkey -out {key} -algorithm {algorithm}")
        for digest in ["sha256"] if "-" in key or key == "ed25519" else ["sha1", "sha224", "sha256", "sha512"]:
            yield f"{key}-{digest}", openssl(f"req -new -key {key} -{digest} -subj /CN=a").decode()
    pss = "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:"
    for name, options in {"md5": "-md5", "pss": pss + "32", "pss-max": pss + "max", "new-header": "-newhdr", "text": "-text"}.items():
        yield name, openssl(f"req -new -key rsa -subj /CN=a {options}").decode()

    def built(name=der(19, b"a"), attributes=der(0xA0), version=0, digest="sha256", algorithm=oid("2a864886f70d01010b") + der(5)):
        subject = der(0x30, der(0x31, der(0x30, oid("550403"), name)))
        info = der(0x30, der(2, bytes([version])), subject, openssl("pkey -in rsa -pubout -outform DER"), attributes)
        signed = der(0x30, info, der(0x30, algorithm), der(3, b"\0", openssl(f"dgst -{digest} -sign rsa", info)))
        return f"-----BEGIN CERTIFICATE REQUEST-----\n{base64.encodebytes(signed).decode()}-----END CERTIFICATE REQUEST-----\n"

    def attribute(name, *values):
        return der(0xA0, der(0x30, oid(name), der(0x31, *values)))

    def extension(name, value, critical=b"", kind="2a864886f70d01090e"):
        return attribute(kind, der(0x30, der(0x30, oid(name), critical, der(4, value))))

    for kind, tag, encoding in [("t61", 20, "latin-1"), ("bmp", 30, "utf-16-be"), ("utf8", 12, "utf-8")]:
        yield kind, built(der(tag, "Jörg Müller".encode(encoding)))
    yield "ia5", built(der(22, b"a@b.org"))
    yield "printable-star", built(der(19, b"*.a.org"))
    yield "oiw-sha1", built(digest="sha1", algorithm=oid("2b0e03021d") + der(5))
    yield "no-parameters", built(algorithm=oid("2a864886f70d01010b"))
    yield "version-3", built(version=2)
    names = der(0x30, der(0x82, b"b"))
    for name, attributes in {
        "no-attributes": b"", "no-extensions": attribute("2a864886f70d01090e", der(0x30)), "no-values": attribute("2a864886f70d01090e"),
        **{f"password-{tag}": attribute("2a864886f70d010907", der(tag, b"\0a")) for tag in (12, 20, 22, 30)},
        "windows-version": attribute("2b0601040182370d0203", der(22, b"6.1")),
        "windows-extensions": extension("551d11", names, kind="2b06010401823702010e"),
        "explicit-false": extension("551d11", names, der(1, b"\0")), "no-names": extension("551d11", der(0x30)),
        "empty-name": extension("551d11", der(0x30, der(0x82, b"b"), der(0x82))),
        "explicit-leaf": extension("551d13", der(0x30, der(1, b"\0"))), "padded-usage": extension("551d0f", der(3, b"\0\xa0\0")),
        "netscape-comment": extension("6086480186f842010d", b"text"), "bare-key-id": extension("551d0e", bytes(range(20))),
    }.items():
        yield name, built(attributes=attributes)
    plain = built()
    yield from {"crlf": plain.replace("\n", "\r\n"), "spaces": plain.replace("\n", " \n"), "twice": plain * 2,
                "headers": plain.replace("\n", "\nComment: a\n\n", 1), "text-after": plain + "-----BEGIN a"}.items()


def main():
    parser = arguments(__doc__)
    parser.add_argument("postgresql")
    parser.add_argument("mariadb")
    args, differences = parser.parse_args(), Differences("foreign_formats.accepted")

    def compare(case, action):
        theirs, ours = both(action)
        differences.compare(case, theirs, ours)
        if isinstance(theirs, dict) and isinstance(ours, str) and "not supported" not in ours:
            differences.add(f"{case} unexplained", ours)
        return isinstance(theirs, dict)

    def openssl(line, data=None):
        return subprocess.run(["openssl", *line.split()], cwd=work, input=data, capture_output=True, check=True).stdout

    def sign(client, csr):
        status, answer = client.call("POST", "m/sign/r", {"csr": csr})
        if status != 200:
            return str(answer)
        return {"names": openssl("x509 -noout -subject -ext subjectAltName", answer["data"]["certificate"].encode())}

    with both_servers(args) as (work, both):
        role = {"allow_any_name": True, "enforce_hostnames": False, "key_type": "any", "ttl": "1h"}
        both(lambda client: client.mount("pki", {"root/generate/internal": {"common_name": "a", "key_type": "ec"}, "roles/r": role}))
        assert sum(compare(f"csr {name}", lambda client: sign(client, csr)) for name, csr in requests(openssl)) > 30
        both(lambda client: client.mount("database", {}))
        for kind, user, url, parameters in [
            ("postgresql", "postgres", f"postgresql://LOGIN@{args.postgresql}/postgres?", POSTGRESQL),
            ("mysql", "root", f"LOGIN@tcp({args.mariadb})/?", MYSQL),
        ]:
            def connect(client, parameter):
                fields = {"plugin_name": f"{kind}-database-plugin", "username": user, "password": user}
                fields["connection_url"] = url.replace("LOGIN", "{{username}}:{{password}}") + parameter
                return client.write(f"m/config/{kind}", None, [fields])
            assert sum(compare(f"{kind} {one}", lambda client: connect(client, one)) for one in parameters.split()) > 20
    differences.exit()


if __name__ == "__main__":
    main()
