//! Tests for the gossip settings: seeds, addresses, keys and Kubernetes discovery.

use super::*;

#[test]
fn static_list_must_include_this_pod() {
    let gossip = |rest: &str| format!("gossip: {{ insecure: true, {rest} }}\n{}", one_deployment(""));
    for not_one in ["seeds: ['192.0.2.7:7946']", "seeds: ['127.0.0.1:7946', '127.0.0.2:7946']"] {
        let message = problems(&gossip(not_one));
        assert!(message.contains("gossip.seeds") && message.contains("gossip.advertise"), "{message}");
    }
    let message = problems(&gossip("seeds: ['127.0.0.1:7946'], advertise: '127.0.0.1:7947'"));
    assert!(message.contains("is not in it"), "{message}");
    let message = problems(&gossip("seeds: ['127.0.0.1:7946'], advertise: '127.0.0.1:7946', listen: '127.0.0.1:0'"));
    assert!(message.contains("not 0"), "{message}");
    let message = problems(&gossip("seeds: ['127.0.0.1:7946', 'headless:7946']"));
    assert!(message.contains("gossip.seeds") && message.contains("headless"), "{message}");
    let message = problems(&gossip("seeds: ['nonsense']"));
    assert!(message.contains("gossip.seeds[0]") && message.contains("not host:port"), "{message}");
}

#[test]
fn pod_finds_its_own_entry_in_a_static_list() {
    let seeds = "seeds: ['192.0.2.7:7951', '127.0.0.1:7951', '127.0.0.1:7952']";
    for (listen, own) in [("'[::]:7951'", "127.0.0.1:7951"), ("'127.0.0.1:7952'", "127.0.0.1:7952")] {
        let text = format!("gossip: {{ insecure: true, {seeds}, listen: {listen} }}\n{}", one_deployment(""));
        assert_eq!(read(&text).unwrap().gossip.advertise, Some(own.parse().unwrap()), "{listen}");
    }
}

#[test]
fn advertised_ip_gets_the_listening_port() {
    for (ip, listen, expected) in [
        ("10.0.0.7", "", "10.0.0.7:7946"),
        ("fd00::7", "", "[fd00::7]:7946"),
        ("fd00::7", "listen: '[::]:8000'", "[fd00::7]:8000"),
        ("10.0.0.7:9", "", "10.0.0.7:9"),
    ] {
        let env = |name: &str| (name == "QUOTUM_GOSSIP_ADVERTISE").then(|| ip.to_owned());
        let text = format!("gossip: {{ insecure: true, {listen} }}\n{}", one_deployment(""));
        let config = parse(&text, "q.yaml", &env, &Flags::default()).unwrap();
        assert_eq!(config.gossip.advertise, Some(expected.parse().unwrap()), "{ip}");
    }
    for wrong in ["10.0.0", "0.0.0.0", "::", "pod-a"] {
        let env = |name: &str| (name == "QUOTUM_GOSSIP_ADVERTISE").then(|| wrong.to_owned());
        let message = parse(&one_deployment(""), "q.yaml", &env, &Flags::default()).unwrap_err().to_string();
        assert!(message.contains("QUOTUM_GOSSIP_ADVERTISE") && message.contains("IP and"), "{message}");
    }
}

#[test]
fn gossip_without_a_key_stays_on_loopback() {
    let message = problems(&format!("gossip: {{ seeds: ['headless:7946'] }}\n{}", one_deployment("")));
    assert!(message.contains("gossip.key_file") && message.contains("insecure"), "{message}");
    let loopback = format!("gossip: {{ seeds: ['headless:7946'], listen: '127.0.0.1:0' }}\n{}", one_deployment(""));
    assert!(read(&loopback).is_ok());
}

#[test]
fn api_server_discovery_requires_kubernetes() {
    let name = "gossip: { insecure: true, seeds: ['quotum-headless:7946'], pods: 'app=quotum' }\n";
    let inside = |name: &str| match name {
        "KUBERNETES_SERVICE_HOST" => Some("10.96.0.1".to_owned()),
        "KUBERNETES_SERVICE_PORT" => Some("443".to_owned()),
        "QUOTUM_NAMESPACE" => Some("prod".to_owned()),
        _ => None,
    };
    let read = |text: &str| parse(&format!("{text}{}", one_deployment("")), "q.yaml", &inside, &Flags::default());
    let pods = read(name).unwrap().gossip.pods.unwrap();
    assert_eq!((pods.api.as_str(), pods.namespace.as_str()), ("https://10.96.0.1:443", "prod"));
    // A label selector works without seeds. The pod then has peers, so it needs a gossip key.
    let alone = name.replace("seeds: ['quotum-headless:7946'], ", "");
    assert!(read(&alone).unwrap().gossip.pods.is_some());
    assert!(read(&alone.replace("insecure: true, ", "")).unwrap_err().to_string().contains("gossip.key_file"));
    for (from, to, message) in [
        ("quotum-headless:7946", "10.0.0.1:7946", "cannot be combined with a static list"),
        ("app=quotum", "quotum", "found no label selector in `quotum`"),
        ("app=quotum", "app=quotum, b=c", "found no label selector"),
    ] {
        let problems = read(&name.replace(from, to)).unwrap_err().to_string();
        assert!(problems.contains("gossip.pods") && problems.contains(message), "{problems}");
    }
    let outside = problems(&format!("{name}{}", one_deployment("")));
    assert!(outside.contains("KUBERNETES_SERVICE_HOST"), "{outside}");
}

#[test]
fn check_says_for_how_long_wait_can_close_a_deployment() {
    let warnings = |first_window: &str, window: &str, extra: &str| {
        let deployment = one_deployment(extra).replace("60s", window);
        let config = read(&format!("gossip: {{ first_window: {first_window} }}\n{deployment}")).unwrap();
        crate::config::inspect::first_window_warnings("q.yaml", &config).concat()
    };
    assert!(warnings("wait", "24h, at_once: true", "").contains("for up to 24 h. "));
    assert!(warnings("wait", "24h", "").contains("for up to 10 min, and then"));
    assert_eq!(warnings("wait", "60s", ""), "");
    assert_eq!(warnings("wait", "24h", "    mode: observe\n"), "");
    assert_eq!(warnings("admit", "24h", ""), "");
}
