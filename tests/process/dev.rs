//! Tests of `quotum dev`, which runs several pods behind one address and must stop them when it exits.

use std::io::{BufRead, BufReader};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};

use crate::harness::system::alive;
use crate::harness::{Folder, Pod, Process, http_request, json_body, output, quotum, until};

const BODY: &str = r#"{"model": "gpt", "max_tokens": 400, "messages": [{"role": "user", "content": "hello"}]}"#;

#[test]
fn pods_behind_one_address_survive_the_loss_of_one() {
    let folder = Folder::new();
    // The upstream's port is closed, so any request that the limit admits gets a 502.
    let file = "deployments:\n  - model: gpt\n    upstream: http://127.0.0.1:1/v1\n    reserve: bound\n    \
                limits: [{ unit: requests, amount: 6, window: 1h }]\n";
    let file = folder.write("quotum.yaml", file);
    let arguments = ["dev", "--pods", "2", "--listen", "127.0.0.1:0", "--json", "--config", &file];
    let mut dev = Pod::spawn(&folder, "dev", &mut quotum(&arguments));
    let (proxy, pods) = (dev.addr("proxy"), dev.addresses["pods"].as_array().unwrap());
    assert_eq!(pods.len(), 2);
    for pod in pods {
        let admin = pod["admin"].as_str().unwrap().trim_start_matches("http://");
        let status = json_body(&http_request(admin, "GET", "/status", "", ""));
        assert_eq!((&status["ready"], &status["has_share"]), (&true.into(), &true.into()));
        assert_eq!(status["peers"].as_array().unwrap().len(), 1, "each pod should have the other as a peer");
    }
    assert!(http_request(proxy, "POST", "/v1/chat/completions", "", BODY).starts_with("HTTP/1.1 502"));

    let [first, second] = [0, 1].map(|number| pods[number]["process"].as_u64().unwrap().to_string());
    assert!(Command::new("kill").args(["-9", &first]).status().unwrap().success());
    let is_gone = |process: &str| alive(|pid, _| process.parse() == Ok(pid)).is_empty();
    // The main thread can exit before the listening threads do, so check the port too.
    let killed = pods[0]["proxy"].as_str().unwrap().trim_start_matches("http://").trim_end_matches("/v1");
    until("the killed pod's port is closed", || is_gone(&first) && TcpStream::connect(killed).is_err());
    for _ in 0..4 {
        assert!(
            http_request(proxy, "GET", "/v1/models", "", "").starts_with("HTTP/1.1 200"),
            "the surviving pod should get all connections"
        );
    }

    dev.signal("TERM");
    assert_eq!(dev.wait_for_exit(), Some(0));
    assert!(is_gone(&second), "the remaining pod should have exited and released its ports");
}

#[test]
fn startup_errors_are_explained() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    let folder = Folder::new();
    let wrong = folder.write("wrong.yaml", "deployments: [{ model: gpt, upstream: http://127.0.0.1:1/v1 }]\n");
    for (arguments, code, why) in [
        (vec!["--listen", &taken], 69, "give --listen another port"),
        (vec!["--pods", "0"], 64, "0 is not in 1..=32"),
        (vec!["--listen", "127.0.0.1:0", "--config", &wrong], 1, "pod-1 ended with exit status: 64"),
    ] {
        let (found, _, stderr) = output(quotum(&["dev"]).args(&arguments));
        assert_eq!(found, code, "{arguments:?}: {stderr}");
        assert!(stderr.contains(why), "{arguments:?}: {stderr}");
    }
}

#[test]
fn urls_use_https_with_tls() {
    let folder = Folder::new();
    let pair = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let pem = folder.write("tls.pem", &(pair.cert.pem() + &pair.signing_key.serialize_pem()));
    let file = format!(
        "proxy: {{ tls: {{ certificate: '{pem}', key: '{pem}' }} }}\n\
         deployments: [{{ model: gpt, upstream: 'http://127.0.0.1:1/v1', unlimited: true }}]"
    );
    let file = folder.write("quotum.yaml", &file);
    let mut command = quotum(&["dev", "--pods", "1", "--listen", "127.0.0.1:0", "--config", &file]);
    let mut dev = Process(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
    let lines: Vec<_> = BufReader::new(dev.0.stdout.take().unwrap()).lines().take(2).map(Result::unwrap).collect();
    dev.signal("TERM");
    dev.wait_for_exit();
    assert!(lines[0].contains("behind https://127.0.0.1:"), "{lines:?}");
    assert!(lines[1].contains("pod-1  https://127.0.0.1:") && lines[1].contains("admin page http://"), "{lines:?}");
}

#[test]
fn file_gets_its_variables_and_ignored_settings_are_reported() {
    let folder = Folder::new();
    let deployment =
        "{ model: gpt, upstream: 'http://127.0.0.1:1/v1', api_key: os.environ/QUOTUM_KEY, unlimited: true }";
    let file = folder.write("quotum.yaml", &format!("deployments: [{deployment}]"));
    let mut command = quotum(&["dev", &file, "--pods", "1", "--listen", "127.0.0.1:0", "--json"]);
    let mut dev = Pod::spawn(&folder, "dev", command.envs([("QUOTUM_KEY", "sk-a"), ("QUOTUM_LOST_PODS", "reclaim")]));
    dev.signal("TERM");
    dev.wait_for_exit();
    let log = dev.log();
    assert!(log.contains("dev ignores QUOTUM_LOST_PODS") && !log.contains("QUOTUM_KEY"), "{log}");
}

#[test]
fn pods_without_a_file_have_the_recommended_preset() {
    let folder = Folder::new();
    let dev = Pod::spawn(&folder, "dev", &mut quotum(&["dev", "--listen", "127.0.0.1:0", "--json"]));

    let admin = dev.addresses["pods"][0]["admin"].as_str().unwrap().trim_start_matches("http://");
    let status = json_body(&http_request(admin, "GET", "/status", "", ""));

    assert_eq!(status["preset"], "whole_limit");
}

#[test]
fn wait_for_the_first_window_is_explained() {
    let folder = Folder::new();
    let file = "preset: never_exceed\n\
                deployments: [{ model: gpt, upstream: 'http://127.0.0.1:1/v1', limits: [{ unit: requests, amount: 6, window: 1s }] }]";
    let file = folder.write("quotum.yaml", file);

    let dev = Pod::spawn(&folder, "dev", &mut quotum(&["dev", "--listen", "127.0.0.1:0", "--json", &file]));

    dev.await_log("Waiting for the pods' first window");
}
