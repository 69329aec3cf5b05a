//! Private CAs, self-signed certificates and client certificates.

use std::fs;

use rustls::version::{TLS12, TLS13};

use super::servers::{Authority, Identity, Tls, upstream};
use super::{assert_contains, assert_unreachable, check, config, header, litellm, reload, succeeds};
use crate::harness::{Folder, Pod, until};

const UNTRUSTED: &str = "certificate: its issuer is not trusted";

fn base(tls: Tls<'_>) -> String {
    format!("https://127.0.0.1:{}/v1", upstream(Some(tls)))
}

/// Returns a CA, and a folder that has its certificate in `ca.pem`.
fn private_ca() -> (Folder, Authority) {
    let (folder, ca) = (Folder::new(), Authority::new("ca"));
    folder.write("ca.pem", &ca.pem);
    (folder, ca)
}

#[test]
fn every_way_to_name_a_private_ca_works() {
    let (folder, ca) = private_ca();
    fs::create_dir(folder.path("certs")).unwrap();
    folder.write("certs/ca.crt", &ca.pem);
    folder.write("windows.pem", &format!("\u{feff}{}", ca.pem.replace('\n', "\r\n")));
    let base = base(Tls::new(ca.issue()));
    let own = config(&[("m", &base, "")]);
    assert_unreachable(&Pod::start(&folder, &own, &[]), UNTRUSTED);
    for (config, variable) in [
        (own.clone(), ("SSL_CERT_FILE", "ca.pem")),
        (own.clone(), ("SSL_CERT_DIR", "absent:certs")),
        (own + "proxy: { upstream_ca: ca.pem }", ("OTHER", "1")),
        (config(&[("m", &base, "tls: { ca: windows.pem }")]), ("OTHER", "1")),
        (litellm(&base, "", "litellm_settings: { ssl_verify: false }"), ("SSL_VERIFY", "ca.pem")),
        (litellm(&base, "", "litellm_settings: { ssl_verify: os.environ/CA }"), ("CA", "ca.pem")),
        (litellm(&base, "ssl_verify: ca.pem", ""), ("SSL_VERIFY", "False")),
        (litellm(&base, "", "environment_variables: { SSL_CERT_FILE: ca.pem }"), ("OTHER", "1")),
    ] {
        let pod = Pod::start(&folder, &config, &[variable]);
        succeeds(&pod, "m");
        assert!(!pod.log().contains("not read"), "{}", pod.log());
    }
}

#[test]
fn verification_cannot_be_turned_off() {
    let (folder, ca) = private_ca();
    let pod = Pod::start(&folder, &litellm(&base(Tls::new(ca.issue())), "ssl_verify: false", ""), &[]);
    assert_contains(&pod.log(), "litellm_params.ssl_verify is false, but quotum always verifies certificates.");
    assert_unreachable(&pod, UNTRUSTED);
}

#[test]
fn unusable_files_are_reported() {
    let (folder, ca) = private_ca();
    let client = ca.issue();
    folder.write("client.crt", &client.certificate);
    folder.write("other.key", &ca.issue().key);
    let base = "https://upstream.test/v1";
    let own = |more: &str| config(&[("m", base, more)]);
    let inline = format!("tls: {{ certificate: client.crt, key: {:?} }}", client.key);
    let none = ("OTHER", "1");
    for (config, variable, code, message) in [
        (own(""), ("SSL_CERT_FILE", "absent"), 0, "SSL_CERT_FILE: absent cannot be loaded"),
        (own(""), ("SSL_CERT_FILE", "other.key"), 0, "SSL_CERT_FILE: other.key contains no usable certificate"),
        (own(""), ("SSL_CERT_DIR", "absent"), 0, "SSL_CERT_DIR: absent cannot be loaded"),
        (own("tls: { ca: absent }"), none, 69, "deployments[0].tls.ca: absent cannot be read"),
        (own("tls: { certificate: client.crt }"), none, 64, "client.crt holds no private key"),
        (own("tls: { certificate: client.crt, key: other.key }"), none, 64, "other.key is not the key of"),
        (own("tls: { key: other.key }"), none, 64, "deployments[0].tls.certificate: is missing"),
        (own(&inline), none, 64, "deployments[0].tls.key: is PEM text"),
        (config(&[("m", "http://upstream.test/v1", "tls: { ca: ca.pem }")]), none, 64, "no effect on an http upstream"),
        (litellm(base, "ssl_verify: absent", ""), none, 0, "ssl_verify is ignored: absent cannot be read"),
        (litellm(base, "ssl_verify: os.environ/CA", ""), none, 0, "because os.environ/CA is not set"),
        (litellm(base, "", ""), ("SSL_CERTIFICATE", &client.combined()), 0, "is ignored: the value is PEM text"),
    ] {
        let (found, output) = check(&folder, &config, &[variable]);
        assert_contains(&output, message);
        assert!(found == code && !output.contains("BEGIN"), "{found}: {output}");
    }
}

#[test]
fn a_self_signed_certificate_must_be_the_configured_one_and_valid() {
    let folder = Folder::new();
    let start = |served: Identity, trusted: &Identity| {
        folder.write("own.pem", &trusted.certificate);
        Pod::start(&folder, &config(&[("m", &base(Tls::new(served)), "tls: { ca: own.pem }")]), &[])
    };
    let valid = Identity::self_signed(&["127.0.0.1"], 4000);
    succeeds(&start(valid.clone(), &valid), "m");
    assert_unreachable(&start(Identity::self_signed(&["127.0.0.1"], 4000), &valid), UNTRUSTED);
    for (identity, reason) in [
        (Identity::self_signed(&["127.0.0.1"], 2001), "certificate: certificate expired"),
        (Identity::self_signed(&["other.test"], 4000), "certificate not valid for name"),
        (Identity::self_signed(&[], 4000), "-addext subjectAltName"),
    ] {
        assert_unreachable(&start(identity.clone(), &identity), reason);
    }
}

#[test]
fn missing_or_rejected_client_certificate_is_reported_and_not_charged() {
    let (folder, ca) = private_ca();
    folder.write("foreign.pem", &Authority::new("other").issue().combined());
    for (version, protocol) in [(&TLS13, "h2"), (&TLS13, "http/1.1"), (&TLS12, "http/1.1")] {
        let base = base(Tls { version, protocol, clients: Some(&ca), ..Tls::new(ca.issue()) });
        for (tls, reason) in [
            ("tls: { ca: ca.pem }", "client certificate: the server requires one"),
            ("tls: { ca: ca.pem, certificate: foreign.pem }", "client certificate: the server rejected it"),
        ] {
            assert_unreachable(&Pod::start(&folder, &config(&[("m", &base, tls)]), &[]), reason);
        }
    }
}

#[test]
fn deployments_at_one_host_keep_their_own_tls_settings() {
    let (folder, ca) = private_ca();
    let (a, b) = (ca.issue(), ca.issue());
    folder.write("a.pem", &a.combined());
    folder.write("b.crt", &b.certificate);
    folder.write("b.key", &b.key);
    // This server sends no TLS session tickets, so the client gets no sign that its certificate was accepted and must
    // go ahead after a timeout.
    let tls = Tls { protocol: "http/1.1", allows_anonymous: true, sends_tickets: false, ..Tls::new(ca.issue()) };
    let base = base(Tls { clients: Some(&ca), ..tls });
    let config = config(&[
        ("a", &base, "tls: { ca: ca.pem, certificate: a.pem }"),
        ("b", &base, "tls: { ca: ca.pem, certificate: b.crt, key: b.key }"),
        ("c", &base, "tls: { ca: ca.pem }"),
        ("m", &base, ""),
    ]);
    let pod = Pod::start(&folder, &config, &[]);
    for _ in 0..3 {
        for (model, client) in [("a", a.fingerprint()), ("b", b.fingerprint()), ("c", String::new())] {
            assert_eq!(header(&succeeds(&pod, model), "x-seen-client"), client);
        }
    }
    assert_unreachable(&pod, UNTRUSTED);
}

#[test]
fn a_rotated_client_certificate_is_used_once_it_is_complete() {
    rotate_client_certificate(false);
}

#[test]
#[ignore = "study: waits for a poll of 5 s"]
fn a_rotated_client_certificate_is_used_without_a_signal() {
    rotate_client_certificate(true);
}

fn rotate_client_certificate(waits_for_poll: bool) {
    let (folder, ca) = private_ca();
    let base = base(Tls { clients: Some(&ca), ..Tls::new(ca.issue()) });
    let own = config(&[("m", &base, "tls: { ca: ca.pem, certificate: tls.crt, key: tls.key }")]);
    let theirs = litellm(&base, "ssl_verify: ca.pem", "litellm_settings: { ssl_certificate: [tls.crt, tls.key] }");
    for (config, waits) in [(own, waits_for_poll), (theirs, false)] {
        let [first, second, third] = [(); 3].map(|()| ca.issue());
        folder.write("tls.crt", &first.certificate);
        folder.write("tls.key", &first.key);
        let pod = Pod::start(&folder, &config, &[]);
        let shown = || header(&succeeds(&pod, "m"), "x-seen-client").to_owned();
        folder.write("tls.crt", &second.certificate);
        reload(&pod, "config_refused");
        assert_contains(&pod.log(), "tls.key is not the key of the first certificate");
        assert_eq!(shown(), first.fingerprint());
        folder.write("tls.key", &second.key);
        reload(&pod, "config_changed");
        assert_eq!(shown(), second.fingerprint());
        if !waits {
            continue;
        }
        // The files are also reloaded without a signal.
        folder.write("tls.crt", &third.certificate);
        folder.write("tls.key", &third.key);
        until("the files are read again", || pod.log().matches("config_changed").count() > 1);
        assert_eq!(shown(), third.fingerprint());
    }
}

#[test]
fn litellms_client_certificate_is_one_file_with_its_key() {
    let (folder, ca) = private_ca();
    folder.write("client.pem", &ca.issue().combined());
    let base = base(Tls { clients: Some(&ca), ..Tls::new(ca.issue()) });
    let config =
        |path| litellm(&base, "ssl_verify: ca.pem", &format!("litellm_settings: {{ ssl_certificate: {path} }}"));
    succeeds(&Pod::start(&folder, &config("client.pem"), &[]), "m");
    succeeds(&Pod::start(&folder, &config("absent"), &[("SSL_CERTIFICATE", "client.pem")]), "m");
}
