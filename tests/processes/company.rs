//! Certificates of a company's CA work with all clients, and give only the rights of their users.

use quorate::client::{Kv, Options};
use quorate::env::clock::Clock;
use quorate::wire::tls::connect::handshake;
use quorate::wire::tls::directory::{ClientTls, NodeTls, NodeTlsOptions, OutgoingTls};
use tokio::net::TcpStream;

use crate::support;
use crate::support::site::Site;

const CERTIFICATES: &str = "
quorate cert node n1
company-cert kv ec /CN=kv serverAuth DNS:kv.example.com,IP:127.0.0.1
company-cert node rsa /CN=node serverAuth,clientAuth DNS:node.kv.example.com,IP:127.0.0.1
company-cert shop rsa /CN=shop clientAuth URI:spiffe://example.com/shop
company-cert unlisted ec /CN=unlisted clientAuth
company-cert nameless ec /O=Example clientAuth
company-cert default-name ec /CN=node.quorate serverAuth,clientAuth DNS:node.quorate
company-cert wildcard ec /CN=node.kv.example.com serverAuth,clientAuth 'DNS:*.kv.example.com'
company-cert namesake ec /CN=backup clientAuth";

/// Certificates that no user lists, each with the advice of its refusal.
const STRANGERS: [(&str, &str); 5] = [
    ("unlisted", "quorate user create NAME --certificate external:unlisted"),
    ("nameless", "has no name"),
    ("default-name", "belongs to no user"),
    ("wildcard", "belongs to no user"),
    ("namesake", "user backup lists that name"),
];

const AS_NODE: &str = "--tls-dir node --tls-name node.kv.example.com";

/// Starts a node with the users `shop` and `backup`. `as_root` has the options of a command with its certificate.
async fn start(options: &str, as_root: &str) -> Site {
    let mut site = Site::create();
    site.run(CERTIFICATES).await;
    site.start("n1", options).await;
    for command in [
        "put greeting hello",
        // External certificates must be refused even then.
        "user create certified",
        "role set all --all-keys --read --write --level operate",
        "user create shop --role all --certificate external:spiffe://example.com/shop",
        "user create backup --role all --certificate backup --token > backup.token",
    ] {
        site.run(&format!("quorate {command} {as_root}")).await;
    }
    site
}

fn files(holder: &str) -> String {
    format!("--cacert company/ca.crt --cert {holder}/tls.crt --key {holder}/tls.key")
}

async fn check_clients(site: &Site, name: &str) {
    site.expect(&format!("QUORATE_TLS_NAME={name} quorate get greeting --tls-dir shop"), 0, "hello").await;
    site.expect(&format!("curl -sS {} https://n1:7404/v1/keys/greeting", files("shop")), 0, "hello").await;
    let (_, refusal) =
        site.try_run("quorate get greeting --tls-dir shop --tls-name other.example.com --timeout 3s").await;
    assert!(refusal.contains(&format!("[{name}]; check --tls-name")), "{refusal}");

    let options = Options::default().tls_dir(site.directory.path().join("shop")).tls_name(name);
    let kv = Kv::connect_with(&site.with_real_addresses("https://n1:7400/"), options).unwrap();
    assert_eq!(kv.get("greeting".into(), Default::default()).await.unwrap().found.unwrap().value, "hello");

    let program = format!(
        "import quorate; print(quorate.connect(tls_dir='shop', tls_name='{name}').get('greeting').text)"
    );
    match std::env::var("QUORATE_PYTHON") {
        Ok(python) => drop(site.expect(&format!("{python} -c \"{program}\""), 0, "hello").await),
        Err(_) => support::skip("Python with a company's CA", "QUORATE_PYTHON names no Python"),
    }
    match std::env::var("QUORATE_ETCD") {
        Ok(etcd) => drop(site.run(&format!("$(realpath {etcd})ctl --endpoints https://n1:2379 --dial-timeout 60s --command-timeout 60s {} put a 1", files("shop"))).await),
        Err(_) => support::skip("etcdctl with a company's CA", "QUORATE_ETCD names no program"),
    }
}

/// `names` are those of the node's certificates, first that for nodes.
async fn check_strangers(site: &Site, names: &[&str]) {
    for (holder, advice) in STRANGERS {
        site.run(&format!("cat certs/ca.crt >> {holder}/ca.crt")).await;
        for name in names {
            let (_, output) =
                site.try_run(&format!("quorate get greeting --tls-dir {holder} --tls-name {name}")).await;
            assert!(output.contains(advice), "a stranger is not refused: {holder}: {output}");
        }
        for request in
            ["n1:7404/v1/keys/greeting", "n1:7402/metrics", r#"n1:2379/v3/kv/range -d '{"key": "YQ=="}'"#]
        {
            site.expect(&format!("curl -sS --fail {} https://{request}", files(holder)), 22, "error: 401")
                .await;
        }

        let tls = ClientTls::with_name(&site.directory.path().join(holder), names[0].parse().unwrap());
        let refusal = refusal(site, "n1:7401", OutgoingTls::Client(tls)).await;
        assert!(refusal.contains("the node rejected the certificate"), "{holder}: {refusal}");
    }
}

async fn refusal(site: &Site, address: &str, tls: OutgoingTls) -> String {
    let socket = TcpStream::connect(site.with_real_addresses(address)).await.unwrap();
    handshake(&tls, socket).await.unwrap_err().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_certificate_serves_the_clients_of_a_company() {
    let site = start("--tls-dir ./certs/n1 --external-tls-dir ./kv", "--tls-dir certs/n1").await;
    check_strangers(&site, &["node.quorate", "kv.example.com"]).await;
    check_clients(&site, "kv.example.com").await;
    site.expect(
        &format!("curl -sS {} https://n1:7402/metrics", files("shop")),
        0,
        "quorate_certificate_renewal_due 0",
    )
    .await;

    // The renewed files are like those of a public CA.
    site.run("company-cert kv ec /CN=kv serverAuth 'DNS:*.kv.example.com' && rm kv/ca.crt").await;
    site.until("quorate get greeting --tls-dir company --tls-name a.kv.example.com --access-token-file backup.token --timeout 2s").await;

    let options = NodeTlsOptions {
        dir: site.directory.path().join("node"),
        external_dir: None,
        name: "node.kv.example.com".parse().ok(),
    };
    let other_node = OutgoingTls::Node(NodeTls::open_with(options, Clock::system()).unwrap());
    assert!(
        refusal(&site, "n1:7400", other_node).await.contains("lacks the exact name"),
        "a node trusts a wildcard"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_need_no_private_ca() {
    let mut site = start("--tls-dir ./node --tls-name node.kv.example.com", AS_NODE).await;
    check_strangers(&site, &["node.kv.example.com"]).await;
    check_clients(&site, "node.kv.example.com").await;

    let mut backups =
        site.spawn(&format!("quorate backup run backups --prove-dir . {AS_NODE} > backup.log 2>&1"));
    site.until("grep ^proved backup.log").await;
    backups.kill().await.unwrap();

    site.run("company-cert us ec /CN=node serverAuth,clientAuth DNS:node.us.example.com").await;
    site.start("us1", "--tls-dir ./us --tls-name node.us.example.com").await;
    let source = AS_NODE.replace("--", "--source-");
    let _run = site.spawn(&format!(
        "quorate standby run --users --source https://n1:7400 {source} --endpoints https://us1:7400 --tls-dir us --tls-name node.us.example.com"
    ));
    site.until("quorate get greeting --follower --tls-dir shop --tls-name node.us.example.com").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ca_of_the_cluster_below_that_of_the_company_is_not_external() {
    let mut site = Site::create();
    site.run(CERTIFICATES).await;
    site.run(
        "cp company/issuer.crt default-name/ca.crt && company-cert impostor ec /CN=external:shop clientAuth",
    )
    .await;
    site.start("n1", "--tls-dir ./default-name --external-tls-dir ./kv").await;
    site.run("quorate put a 1 --tls-dir unlisted && quorate user create shop --certificate external:shop --tls-dir default-name").await;
    site.run("quorate status --tls-dir impostor 2>&1 | grep 'has the name of an external one'").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unsuitable_options_are_refused_with_the_remedy() {
    let site = Site::create();
    site.run(CERTIFICATES).await;
    site.run("cp -r certs/n1 both && cat company/ca.crt >> both/ca.crt && cp kv/tls.key default-name").await;
    for (command, reason) in [
        ("serve --check --external-tls-dir kv", "needs --tls-dir"),
        ("serve --check --tls-name kv.example.com", "needs --tls-dir"),
        (
            "serve --check --tls-dir certs/n1 --external-tls-dir company",
            "--external-tls-dir company: tls.crt and tls.key are missing",
        ),
        (
            "serve --check --tls-dir certs/n1 --external-tls-dir default-name",
            "default-name: tls.key is not the key of tls.crt",
        ),
        (
            "serve --check --tls-dir both --external-tls-dir kv",
            "its certificates would not count as external",
        ),
        ("serve --check --tls-dir wildcard --tls-name node.kv.example.com", "a wildcard does not count"),
        ("serve --check --tls-dir kv --tls-name kv.example.com", "must allow the authentication of clients"),
        (
            "serve --check --tls-dir certs/n1 --external-tls-dir shop",
            "must allow the authentication of servers",
        ),
        ("get a --tls-dir shop --tls-name 10.0.0.1", "must be a DNS name"),
        ("get a --endpoints https://127.0.0.1:1", "needs TLS; name a directory with ca.crt (--tls-dir)"),
        ("standby run --source https://127.0.0.1:1 --tls-dir shop", "(--source-tls-dir)"),
        ("get a --tls-name kv.example.com", "needs TLS"),
    ] {
        site.expect(&format!("quorate {command}"), 3, reason).await;
    }
}

/// Defines `authority NAME ISSUER OPTION...` and `holder DIRECTORY ISSUER OPTION...`, and creates the CA `root`.
const OPENSSL: &str = "
issue() {
    file=$1; shift
    openssl req -config /dev/null -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-384 -keyout $file.key -out $file.crt $@
}
authority() {
    name=$1 by=$2; shift 2
    issue $name -subj /CN=$name -addext basicConstraints=critical,CA:TRUE ${by:+-CA $by.crt -CAkey $by.key} $@
}
holder() {
    name=$1 by=$2; shift 2; mkdir $name
    issue $name/tls -subj /CN=$name -CA $by.crt -CAkey $by.key -addext subjectAltName=DNS:kv.example.com,URI:spiffe://example.com/a $@
    cp $name/tls.crt $name/leaf.crt; cat $by.crt >> $name/tls.crt; cp root.crt $name/ca.crt
}
authority root ''
";

#[tokio::test(flavor = "multi_thread")]
async fn the_cas_of_the_two_directories_must_be_apart() {
    let site = Site::create();
    let authorities =
        "authority policy root; authority servers policy; authority clients policy; authority other ''";
    site.run(&format!("{OPENSSL}{authorities}; holder kv servers; quorate cert node n1")).await;

    // A further CA of the cluster, the external CAs, and the chain of the second certificate.
    for (further, external, chain, is_accepted) in [
        ("other", "root.crt", "servers.crt policy.crt", true),
        ("other", "root.crt certs/ca.crt", "servers.crt policy.crt", true),
        ("policy", "root.crt", "", false),
        ("root", "policy.crt", "", false),
        ("clients", "root.crt", "servers.crt policy.crt", false),
        ("root", "clients.crt", "servers.crt policy.crt", false),
        ("root", "", "servers.crt policy.crt", false),
        ("servers", "", "", false),
    ] {
        let commands = format!(
            "cat certs/ca.crt {further}.crt > certs/n1/ca.crt; cat /dev/null {external} > kv/ca.crt; cat kv/leaf.crt {chain} > kv/tls.crt
            quorate serve --check --tls-dir certs/n1 --external-tls-dir kv"
        );
        if is_accepted {
            site.run(&commands).await;
        } else {
            site.expect(&commands, 3, &format!("trusts \"CN={further}\"")).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_other_name_passes_for_a_uri_or_a_dns_name() {
    let site = start("--tls-dir ./node --tls-name node.kv.example.com", AS_NODE).await;
    let names = "--certificate external:app.example.com --certificate external:DNS:app.example.com";
    site.run(&format!("quorate user create app --role all {names} {AS_NODE}")).await;

    for (common_name, other_name, expected) in [
        ("app.example.com", "DNS:app.example.com", "hello"),
        ("app.example.com", "DNS:other.example.com", "needs that name as a DNS name"),
        ("DNS:app.example.com", "URI:DNS:app.example.com", "belongs to no user"),
        ("other", "URI:spiffe://example.com/shop", "hello"),
        (r"spiffe:\/\/example.com\/shop", "URI:spiffe://example.com/other", "belongs to no user"),
        ("other", "email:spiffe://example.com/shop", "belongs to no user"),
    ] {
        site.run(&format!("company-cert app ec '/CN={common_name}' clientAuth {other_name}")).await;
        let (_, output) =
            site.try_run("quorate get greeting --tls-dir app --tls-name node.kv.example.com").await;
        assert!(output.contains(expected), "{common_name} and {other_name}: {output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_and_commands_name_the_fault_of_a_file_or_chain() {
    let mut site = Site::create();
    let holders = r"
        authority issuer root
        for it in kv marked joined short reversed der der-key wide; do holder $it issuer; done
        mark() { printf '\357\273\277'; cat $1; }
        (mark kv/leaf.crt; mark issuer.crt) > marked/tls.crt; mark kv/tls.key > marked/tls.key; mark root.crt > marked/ca.crt
        head -c -1 joined/leaf.crt | cat - issuer.crt > joined/tls.crt
        cp short/leaf.crt short/tls.crt
        cat issuer.crt reversed/leaf.crt > reversed/tls.crt
        openssl x509 -in root.crt -outform DER -out der/ca.crt
        openssl pkey -in kv/tls.key -outform DER -out der-key/tls.key
        iconv -t UTF-16 root.crt > wide/ca.crt
        authority uris root -addext 'nameConstraints=critical,permitted;URI:example.com'; holder constrained uris
        authority strict root -addext 2.5.29.32=critical,DER:300830060604551d2000; holder policies strict
        holder hash issuer -sha512";
    site.run(&format!("{OPENSSL}{holders}")).await;
    site.start("n1", "--tls-dir ./kv --tls-name kv.example.com").await;

    for holder in ["marked", "joined"] {
        let options = format!("--tls-dir {holder} --tls-name kv.example.com");
        site.run(&format!("quorate serve --check {options}; quorate put a 1 {options}")).await;
    }
    for (holder, cause) in [
        ("short", "lacks an intermediate CA"),
        ("reversed", "wrong order"),
        ("der", "ca.crt has the binary format DER"),
        ("der-key", "tls.key has the binary format DER"),
        ("wide", "ca.crt is UTF-16"),
        ("constrained", "violates a name constraint"),
        ("policies", "critical certificate policies"),
        ("hash", "SHA-512"),
    ] {
        let options = format!("--tls-dir {holder} --tls-name kv.example.com");
        site.expect(&format!("quorate serve --check {options}"), 3, cause).await;
        let (_, output) = site.try_run(&format!("quorate health --timeout 5s {options}")).await;
        assert!(output.contains(cause), "{holder}: {output}");
    }
}
