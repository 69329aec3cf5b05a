//! Tests for `quotum check-config --offline`.

use super::*;

/// Returns the warnings or errors of `quotum check-config --offline` for a text.
fn check_text_offline(text: &str) -> Result<Vec<String>, String> {
    let path = std::env::temp_dir().join(format!("quotum-offline-{}-{:x}", std::process::id(), text.as_ptr() as usize));
    std::fs::write(&path, text).unwrap();
    let checked = check_offline(&path);
    std::fs::remove_file(&path).unwrap();
    let name = format!("{}:", path.display());
    let short = |said: String| said.replace(&name, "q.yaml:");
    checked.map(|checked| checked.remarks.into_iter().map(short).collect()).map_err(|error| short(error.to_string()))
}

#[test]
fn offline_check_skips_variables_and_files() {
    let text = format!(
        "gossip: {{ seeds: ['quotum-headless:7946'], pods: 'app=quotum', key_file: /none/key }}\n\
         proxy: {{ listen: '[::]:4000', credentials_file: /none/credentials, upstream_ca: /none/ca, \
         tls: {{ certificate: /none/crt, key: /none/tls.key }} }}\n\
         litellm_config: /none/litellm.yaml\n{}",
        one_deployment("    api_key: os.environ/NO_SUCH_KEY\n")
    );
    assert_eq!(read(&text).unwrap_err().exit_code(), 64);
    let remarks = check_text_offline(&text).unwrap();
    assert_eq!(remarks.len(), 1);
    for unseen in [
        "q.yaml: not checked offline: ",
        "gossip.key_file (/none/key)",
        "proxy.credentials_file (/none/credentials)",
        "proxy.upstream_ca (/none/ca)",
        "proxy.tls.certificate (/none/crt)",
        "proxy.tls.key (/none/tls.key)",
        "litellm_config (/none/litellm.yaml)",
        "deployments[0].api_key (os.environ/NO_SUCH_KEY)",
    ] {
        assert!(remarks[0].contains(unseen), "{unseen}: {}", remarks[0]);
    }
    // Settings that the pod's environment may supply are not required: its own address, the key file and the seeds.
    for gossip in ["seeds: ['10.0.0.1:7946', '10.0.0.2:7946']", "seeds: ['a:7946']", "pods: 'app=quotum'"] {
        assert_eq!(
            check_text_offline(&format!("gossip: {{ {gossip} }}\n{}", one_deployment(""))),
            Ok(Vec::new()),
            "{gossip}"
        );
    }
    assert_eq!(check_text_offline("proxy: { listen: '[::]:4000' }\nlitellm_config: /none/l.yaml\n").unwrap().len(), 1);
}

#[test]
fn offline_check_reports_errors_in_the_text() {
    for (text, expected) in [
        (
            "gossip: { pods: 'app=quotum', seeds: ['10.0.0.1:7946'] }\n".to_owned(),
            "gossip.pods: cannot be combined with a static list",
        ),
        ("gossip: { advertise: '10.0.0.3:1', seeds: ['10.0.0.1:7946'] }\n".into(), "is not in it"),
        ("proxy: { listen: '[::]:4000' }\n".into(), "proxy.listen: other machines can reach this address"),
        ("proxy: { tls: { key: /none/key } }\n".into(), "proxy.tls: needs both files"),
        ("gossip: { interval: soon, key_file: /none/key }\n".into(), "gossip.interval: `soon` is not a duration"),
    ] {
        let problems = check_text_offline(&format!("{text}{}", one_deployment(""))).unwrap_err();
        assert!(problems.contains(expected), "{problems}");
        assert_eq!(problems.lines().count(), 1, "{problems}");
    }
    let litellm = "model_list:\n  - model_name: m\n    litellm_params: { model: os.environ/M, api_base: os.environ/BASE, \
                   api_key: os.environ/KEY, rpm: os.environ/RPM }\n    model_info: { id: os.environ/ID }\n\
                   general_settings: { master_key: os.environ/MASTER }\n";
    let remarks = check_text_offline(litellm).unwrap();
    assert!(remarks[0].contains("model_list[0].litellm_params.rpm (os.environ/RPM)"), "{remarks:?}");
    assert!(
        check_text_offline(&litellm.replace("os.environ/RPM", "many")).unwrap_err().contains("`many` is not a number")
    );
}
