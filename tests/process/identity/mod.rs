//! Cloud identities and expiring tokens: the real binary against mocks on loopback.

#![allow(unreachable_pub)]

mod cloud;
mod selection;

use std::fs;
use std::process::Command;

use cloud::{Cloud, GOOGLE_KEY};
use serde_json::{Value, json};

use crate::harness::{Folder, LOOPBACK, Pod, Variables, combined_output, in_parallel, until};

const HOUR: i64 = 3_600;
const ROLE: &str = "arn:aws:iam::111:role/pod";
const OTHER_ROLE: &str = "arn:aws:iam::222:role/bedrock";

/// The pod's Kubernetes service account token. It contains characters that must be escaped in a form body.
const JWT: &str = "jwt.first+&=";

const IRSA: Variables =
    &[("AWS_ROLE_ARN", ROLE), ("AWS_WEB_IDENTITY_TOKEN_FILE", "jwt"), ("AWS_ENDPOINT_URL_STS", "CLOUD")];
const POD_IDENTITY: Variables = &[
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "CLOUD/agent"),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "jwt"),
    ("AWS_ENDPOINT_URL", "CLOUD"),
];
const AKS: Variables = &[
    ("AZURE_CLIENT_ID", "client"),
    ("AZURE_TENANT_ID", "tenant"),
    ("AZURE_FEDERATED_TOKEN_FILE", "jwt"),
    ("AZURE_AUTHORITY_HOST", "CLOUD/"),
];

fn deployment(model: &str, auth: &str) -> String {
    let limits = "limits: [{ unit: requests, amount: 100000000, window: 60s }]";
    format!("  - {{ model: {model}, upstream: 'CLOUD/v1', auth: {auth}, {limits} }}\n")
}

fn own(auth: &str) -> String {
    format!("deployments:\n{}", deployment("m", auth))
}

fn own_aws() -> String {
    own("{ aws: { region: eu-west-1 } }")
}

fn bedrock(params: &str) -> String {
    let usual = "model: bedrock/openai.gpt, aws_region_name: eu-west-1, aws_bedrock_runtime_endpoint: 'CLOUD'";
    format!("model_list: [{{ model_name: m, litellm_params: {{ {usual}, {params} }} }}]\n")
}

fn azure(params: &str) -> String {
    format!(
        "model_list: [{{ model_name: m, litellm_params: {{ model: azure/d, api_base: 'CLOUD', {params} }} }}]\n\
         litellm_settings: {{ enable_azure_ad_token_refresh: true }}\n"
    )
}

/// Returns a `quotum` command whose `PATH` is only the test folder. `CLOUD` in the config and the variables is replaced
/// by the mock's URL.
fn command(cloud: &Cloud, folder: &Folder, config: &str, variables: Variables) -> Command {
    folder.write("config.yaml", &config.replace("CLOUD", &cloud.url));
    folder.write("jwt", &format!("{JWT}\n"));
    let mut command = folder.quotum(&[]);
    command.envs(["HOME", "PATH"].map(|name| (name, folder.path(""))));
    command.envs(LOOPBACK).env("QUOTUM_GOSSIP_LISTEN", "127.0.0.1:0");
    // No test may reach a real metadata server.
    command.env("GCE_METADATA_HOST", cloud.url.trim_start_matches("http://"));
    command.envs(variables.iter().map(|(name, value)| (name, value.replace("CLOUD", &cloud.url))));
    command
}

fn start(cloud: &Cloud, config: &str, variables: Variables) -> Pod {
    start_in(&Folder::new(), cloud, config, variables)
}

fn start_in(folder: &Folder, cloud: &Cloud, config: &str, variables: Variables) -> Pod {
    Pod::spawn(folder, "pod", command(cloud, folder, config, variables).args(["serve", "--config", "config.yaml"]))
}

/// Sends a chat request. Returns the credential that the upstream accepted, or the HTTP status code on failure.
fn chat(pod: &Pod) -> String {
    let response = pod.chat("");
    let credential = response.split_once("\"credential\":\"").and_then(|(_, rest)| rest.split('"').next());
    credential.unwrap_or(&response[9..12]).to_owned()
}

#[test]
fn irsa_signs_requests_with_keys_from_sts() {
    for config in [bedrock(""), own_aws()] {
        let cloud = Cloud::start(HOUR);
        let pod = start(&cloud, &config, &[IRSA, POD_IDENTITY, &[("AWS_ROLE_SESSION_NAME", "pod-1")]].concat());
        assert_eq!([chat(&pod), chat(&pod)], ["key-1 eu-west-1"; 2]);
        let sent = cloud.exchange_with("Action", "AssumeRoleWithWebIdentity");
        let names = ["Version", "RoleArn", "RoleSessionName", "WebIdentityToken", "authorization"];
        assert_eq!(names.map(|name| &sent[name]), ["2011-06-15", ROLE, "pod-1", JWT, ""]);
        assert_eq!(cloud.state().exchanges.len(), 1);
    }
}

#[test]
fn pod_identity_signs_requests_with_keys_from_the_agent() {
    for config in [bedrock(""), own_aws()] {
        let cloud = Cloud::start(HOUR);
        assert_eq!(chat(&start(&cloud, &config, POD_IDENTITY)), "key-1 eu-west-1");
        assert_eq!(cloud.exchange_with("path", "/agent")["authorization"], JWT);
    }
}

#[test]
fn a_role_in_the_environment_or_the_entry_is_assumed() {
    let keys = [("AWS_ACCESS_KEY_ID", "static"), ("AWS_SECRET_ACCESS_KEY", "secret/static")];
    let role = [("AWS_ROLE_NAME", OTHER_ROLE), ("AWS_EXTERNAL_ID", "x"), ("AWS_STS_ENDPOINT", "CLOUD")];
    let in_entry = bedrock(&format!("aws_role_name: '{OTHER_ROLE}', aws_external_id: x"));
    let in_own = own(&format!("{{ aws: {{ region: eu-west-1, role_arn: '{OTHER_ROLE}', external_id: x }} }}"));
    for (config, variables, signer, credential) in [
        (bedrock(""), [&keys[..], &role].concat(), "static eu-west-1", "key-1 eu-west-1"),
        (in_entry, [IRSA, &[("AWS_REGION", "us-east-2")]].concat(), "key-1 us-east-2", "key-2 eu-west-1"),
        (in_own, POD_IDENTITY.to_vec(), "key-1 eu-west-1", "key-2 eu-west-1"),
    ] {
        let cloud = Cloud::start(HOUR);
        assert_eq!(chat(&start(&cloud, &config, &variables)), credential);
        let sent = cloud.exchange_with("Action", "AssumeRole");
        assert_eq!(["signer", "RoleArn", "ExternalId"].map(|name| &sent[name]), [signer, OTHER_ROLE, "x"]);
    }
}

#[test]
fn a_denied_role_falls_back_to_the_pods_keys_only_if_they_belong_to_it() {
    for (role, result) in
        [("111:role/team/agent", "key-1 eu-west-1"), ("222:role/agent", "502"), ("111:role/forbidden", "502")]
    {
        let cloud = Cloud::start(HOUR);
        let config = bedrock(&format!("aws_role_name: 'arn:aws:iam::{role}'"));
        assert_eq!(chat(&start(&cloud, &config, POD_IDENTITY)), result, "{role}");
    }
}

#[test]
fn azure_exchanges_the_federated_token_or_a_client_secret() {
    for config in [azure(""), azure("azure_ad_token: oidc/azure/api"), own("azure")] {
        let cloud = Cloud::start(HOUR);
        assert_eq!(chat(&start(&cloud, &config, AKS)), "token-1");
        let sent = cloud.exchange_with("path", "/tenant/oauth2/v2.0/token");
        let names = ["grant_type", "client_id", "client_assertion", "scope"];
        let scope = "https://cognitiveservices.azure.com/.default";
        assert_eq!(names.map(|name| &sent[name]), ["client_credentials", "client", JWT, scope]);
        assert_eq!(sent["client_assertion_type"], "urn:ietf:params:oauth:client-assertion-type:jwt-bearer");
    }
    let cloud = Cloud::start(HOUR);
    let config = azure("tenant_id: t, client_id: c, client_secret: 's &', azure_scope: 'api://x/.default'");
    assert_eq!(chat(&start(&cloud, &config, AKS)), "token-1");
    let sent = cloud.exchange_with("path", "/t/oauth2/v2.0/token");
    assert_eq!(["client_id", "client_secret", "scope"].map(|name| &sent[name]), ["c", "s &", "api://x/.default"]);
}

#[test]
fn google_uses_a_key_a_login_the_metadata_server_or_gcloud() {
    let cloud = Cloud::start(HOUR);
    let token_uri = format!("{}/google", cloud.url);
    let key = json!({"client_email": "pod@p.invalid", "private_key": GOOGLE_KEY, "token_uri": token_uri}).to_string();
    let folder = Folder::new();
    folder.write("key.json", &key);
    let pod = start_in(&folder, &cloud, &own("google"), &[("GOOGLE_APPLICATION_CREDENTIALS", "key.json")]);
    assert_eq!(chat(&pod), "token-1");
    let claims: Value = serde_json::from_str(&cloud.exchange_with("path", "/google")["claims"]).unwrap();
    assert_eq!([&claims["iss"], &claims["aud"]], ["pod@p.invalid", &token_uri]);
    assert_eq!(claims["scope"], "https://www.googleapis.com/auth/cloud-platform");
    let inline = own("{ google: { credentials: os.environ/KEY } }");
    assert_eq!(chat(&start(&cloud, &inline, &[("KEY", &key)])), "token-2");

    let folder = Folder::new();
    fs::create_dir_all(folder.path(".config/gcloud")).unwrap();
    let login = json!({"client_id": "c", "client_secret": "s", "refresh_token": "r/1", "token_uri": token_uri});
    folder.write(".config/gcloud/application_default_credentials.json", &login.to_string());
    assert_eq!(chat(&start_in(&folder, &cloud, &own("google"), &[])), "token-3");
    assert_eq!(cloud.exchange_with("grant_type", "refresh_token")["refresh_token"], "r/1");

    assert_eq!(chat(&start(&cloud, &own("google"), &[])), "token-4");
    cloud.exchange_with("path", "/computeMetadata/v1/instance/service-accounts/default/token");

    // Fake `gcloud` with a symlink to `sh`, so that `gcloud auth print-access-token --quiet` runs the script named
    // `auth`.
    cloud.state().denies = true;
    let folder = Folder::new();
    std::os::unix::fs::symlink("/bin/sh", folder.path("gcloud")).unwrap();
    folder.write("auth", "echo \"gcloud:$1\"");
    assert_eq!(chat(&start_in(&folder, &cloud, &own("google"), &[])), "gcloud:print-access-token");
}

#[test]
fn a_failing_google_login_does_not_fall_back_to_another_identity() {
    let cloud = Cloud::start(HOUR);
    let folder = Folder::new();
    fs::create_dir_all(folder.path(".config/gcloud")).unwrap();
    folder.write(".config/gcloud/application_default_credentials.json", "{");
    let pod = start_in(&folder, &cloud, &own("google"), &[]);
    assert_eq!(chat(&pod), "502");
    until("the cause is in the status", || pod.get("admin", "/status").contains("not valid JSON"));
    assert!(cloud.state().exchanges.is_empty());
}

#[test]
fn token_requests_go_through_the_forward_proxy() {
    // The mock also acts as the forward proxy. The endpoints' hostnames do not resolve, so a direct request would fail.
    let key = json!({"client_email": "e", "private_key": GOOGLE_KEY, "token_uri": "http://google.invalid/token"});
    let key = key.to_string();
    let proxy = [("HTTP_PROXY", "CLOUD"), ("AWS_ENDPOINT_URL_STS", "http://sts.invalid"), ("KEY", &key)];
    for (config, credential) in
        [(own_aws(), "key-1 eu-west-1"), (own("{ google: { credentials: os.environ/KEY } }"), "token-1")]
    {
        let cloud = Cloud::start(HOUR);
        assert_eq!(chat(&start(&cloud, &config, &[IRSA, &proxy].concat())), credential);
    }
}

#[test]
fn credentials_are_refreshed_without_traffic_and_with_the_rotated_token() {
    let cases = [
        (own_aws(), IRSA, "WebIdentityToken"),
        (own_aws(), POD_IDENTITY, "authorization"),
        (own("azure"), AKS, "client_assertion"),
    ];
    in_parallel(cases, |(config, variables, field)| {
        let cloud = Cloud::start(2);
        let pod = start(&cloud, &config, variables);
        cloud.exchange_with(field, JWT);
        pod.folder.replace("jwt", "jwt.second");
        cloud.exchange_with(field, "jwt.second");
        cloud.state().lifetime = HOUR;
        until("a refreshed credential is used", || {
            chat(&pod).split(['-', ' ']).nth(1).is_some_and(|number| number != "1")
        });
    });
}

#[test]
fn a_rejected_credential_is_replaced_and_a_failed_refresh_is_reported() {
    let cases = [
        (own_aws(), IRSA, "403", "returned 403 AccessDenied"),
        (own_aws(), POD_IDENTITY, "403", "returned 400 ResourceNotFoundException"),
        (own("azure"), AKS, "401", "returned 400 invalid_client:AADSTS700213"),
    ];
    in_parallel(cases, |(config, variables, rejection, code)| {
        let cloud = Cloud::start(HOUR);
        let pod = start(&cloud, &config, variables);
        let first = chat(&pod);
        cloud.state().denies = true;
        cloud.state().revoked = 1;
        assert_eq!(chat(&pod), rejection);
        until("the failure is in the status", || pod.get("admin", "/status").contains(code));
        assert!(pod.metrics().contains("\nquotum_credentials_failing 1\n"));
        cloud.state().revoked = 0;
        assert_eq!(chat(&pod), first, "the last credential stays in use");
        let shown = pod.log() + &pod.get("admin", "/status");
        assert!(shown.contains("token_failing") && pod.log().contains(code), "{shown}");
        assert!(
            ["jwt.first", "secret/", "session+", "token-1"].iter().all(|secret| !shown.contains(secret)),
            "{shown}"
        );
        cloud.state().denies = false;
        until("the refresh works again", || pod.log().contains("token_recovered"));
        assert_eq!(chat(&pod), first.replacen('1', "2", 1));
        assert!(pod.metrics().contains("\nquotum_credentials_failing 0\n"));
    });
}

#[test]
fn an_expired_credential_is_not_sent() {
    let cloud = Cloud::start(2);
    let pod = start(&cloud, &own_aws(), IRSA);
    cloud.exchange_with("RoleArn", ROLE);
    cloud.state().denies = true;
    until("requests are rejected", || chat(&pod) == "502");
}

#[test]
fn command_token_is_refreshed_on_expiry_and_after_a_401() {
    for (lifetime, revoked) in [(2, 0), (HOUR, 1)] {
        let cloud = Cloud::start(HOUR);
        cloud.state().revoked = revoked;
        let folder = Folder::new();
        let print =
            |token: &str, lifetime| format!("echo '{}'", json!({"access_token": token, "expires_in": lifetime}));
        let script = format!("if [ -e ran ]; then {}; else : >ran; {}; fi", print("t-2", HOUR), print("t-1", lifetime));
        folder.write("print", &script);
        let pod = start_in(&folder, &cloud, &own("{ token_command: [/bin/sh, print] }"), &[]);
        until("the second token is used", || chat(&pod) == "t-2");
    }
}

#[test]
fn token_file_is_reread_after_a_401() {
    let (cloud, folder) = (Cloud::start(HOUR), Folder::new());
    folder.write("token", "t-1");
    let pod = start_in(&folder, &cloud, &own("{ token_file: token }"), &[]);
    assert_eq!(chat(&pod), "t-1");
    folder.replace("token", "t-2");
    cloud.state().revoked = 1;
    until("the new token is used", || chat(&pod) == "t-2");
}

#[test]
#[ignore = "study: a valid token file is read again after 10 s"]
fn token_file_is_reread_after_a_401_and_its_token_is_kept_if_it_is_deleted() {
    let cloud = Cloud::start(HOUR);
    let pod = start(&cloud, &own("{ token_file: jwt }"), &[]);
    assert_eq!(chat(&pod), JWT);
    pod.folder.replace("jwt", "t-2");
    until("the new token is used", || chat(&pod) == "t-2");
    fs::remove_file(pod.folder.path("jwt")).unwrap();
    cloud.state().revoked = 2;
    assert_eq!(chat(&pod), "401");
    until("the missing file is reported", || pod.get("admin", "/status").contains("jwt: No such file"));
    cloud.state().revoked = 0;
    assert_eq!(chat(&pod), "t-2");
}

#[test]
fn a_reload_keeps_the_credential_and_sessions_of_one_role_are_one_account() {
    let cloud = Cloud::start(HOUR);
    let config = own_aws();
    let pod = start(&cloud, &config, IRSA);
    assert_eq!(chat(&pod), "key-1 eu-west-1");
    let more = deployment("second", "{ aws: { region: eu-west-1, session_name: second } }")
        + &deployment("third", &format!("{{ aws: {{ region: eu-west-1, role_arn: '{OTHER_ROLE}' }} }}"));
    pod.reload("config.yaml", &(config + &more).replace("CLOUD", &cloud.url));
    until("the new deployments are served", || pod.get("proxy", "/v1/models").contains("third"));
    assert_eq!(chat(&pod), "key-1 eu-west-1");
    assert!(pod.get("proxy", "/v1/files/missing").starts_with("HTTP/1.1 404"));
    assert_eq!(cloud.state().lookups, 2, "one for each role");
}

#[test]
fn check_config_names_the_identity_without_a_request() {
    let cloud = Cloud::start(HOUR);
    for (config, variables, identity) in [
        (bedrock(""), IRSA, format!("AWS web identity {ROLE},")),
        (own_aws(), POD_IDENTITY, "AWS container credentials from 127.0.0.1,".into()),
        (bedrock("aws_access_key_id: a, aws_secret_access_key: hidden"), IRSA, "AWS access keys,".into()),
        (azure(""), AKS, "Azure workload identity,".into()),
        (own("{ azure: { client_secret: hidden } }"), AKS, "Azure client secret,".into()),
        (own("google"), &[], "Google default credentials,".into()),
        (own("{ token_command: [print, hidden] }"), &[], "token command `print`,".into()),
    ] {
        let folder = Folder::new();
        let (code, printed) =
            combined_output(command(&cloud, &folder, &config, variables).args(["check-config", "config.yaml"]));
        assert!(code == 0 && printed.contains(&identity), "{printed}");
        assert!(!printed.contains("hidden") && !printed.contains("not read"), "{printed}");
    }
    assert_eq!(cloud.state().exchanges.len(), 0);
}
