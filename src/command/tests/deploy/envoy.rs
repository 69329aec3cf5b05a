//! Tests of the manifests in `deploy/envoy`.

use super::*;

/// Envoy Gateway sets variables such as `CONFIG_TYPE` in addition to those in the manifest, so the test supplies both.
#[test]
fn envoy_gateway_can_start_the_rate_limit_service() {
    let [settings, service, _] = <[Value; 3]>::try_from(documents(&read("recommended/envoy-gateway.yaml"))).unwrap();
    let settings = documents(settings["data"]["envoy-gateway.yaml"].as_str().unwrap()).remove(0);
    let deployment = &settings["provider"]["kubernetes"]["rateLimitDeployment"];
    let env = |name: &str| {
        let text = match name {
            "CONFIG_TYPE" => "GRPC_XDS_SOTW",
            "CONFIG_GRPC_XDS_SERVER_URL" => "envoy-gateway:18001",
            "CONFIG_GRPC_XDS_NODE_ID" => "envoy-ratelimit",
            "REDIS_URL" => "unused:6379",
            "QUOTUM_GOSSIP_KEY_FILE" => return None,
            _ => {
                let entry = deployment["container"]["env"].as_array()?.iter().find(|entry| entry["name"] == name)?;
                let field = entry["valueFrom"]["fieldRef"]["fieldPath"].as_str();
                field.map_or_else(|| entry["value"].as_str(), |_| Some("10.0.0.1"))?
            }
        };
        Some(text.to_owned())
    };
    let flags = Flags { is_ratelimit: true, ..Flags::default() };
    let keyless = config::load(None, &env, &flags).unwrap_err().to_string();
    assert!(
        keyless.starts_with("defaults: gossip.key_file: is required when gossip listens"),
        "the gossip key must be the only problem: {keyless}"
    );
    let alone = |name: &str| env(name).filter(|_| name != "QUOTUM_SEEDS");
    assert_eq!(config::load(None, &alone, &flags).unwrap().rls.unwrap().xds.unwrap().node, "envoy-ratelimit");
    let config = config::load(None, &alone, &flags).unwrap();
    assert_survives_restarts(&config, &deployment["container"], &deployment["pod"]["volumes"]);
    let listed = service["metadata"]["name"].as_str().unwrap();
    assert_eq!(env("QUOTUM_SEEDS").unwrap(), format!("{listed}:7946"));
    let (mount, volume) = (&deployment["container"]["volumeMounts"][0], &deployment["pod"]["volumes"][0]);
    assert_eq!(mount["name"], volume["name"]);
}

/// By default Envoy Gateway admits a request after 20 ms, and gives its rate limit pods no protection in rollouts or
/// drains.
#[test]
fn envoy_gateway_gets_the_safeguards_of_the_other_manifests() {
    let [settings, service, budget] =
        <[Value; 3]>::try_from(documents(&read("recommended/envoy-gateway.yaml"))).unwrap();
    let settings = documents(settings["data"]["envoy-gateway.yaml"].as_str().unwrap()).remove(0);
    let istio = documents(&read("envoy/istio.yaml")).remove(0);
    let filter = &istio["spec"]["configPatches"][0]["patch"]["value"]["typed_config"];
    // Envoy Gateway's durations have no fractions, and Envoy's have no other unit than seconds.
    let millis: u32 = settings["rateLimit"]["timeout"].as_str().unwrap().strip_suffix("ms").unwrap().parse().unwrap();
    assert_eq!(filter["timeout"], format!("{}s", f64::from(millis) / 1000.0));
    assert_eq!([&settings["rateLimit"]["failClosed"], &filter["failure_mode_deny"]], [true, true]);

    let deployment = &settings["provider"]["kubernetes"]["rateLimitDeployment"];
    let standalone = &documents(&read("envoy/deployment.yaml"))[0]["spec"];
    assert_eq!(deployment["strategy"], standalone["strategy"]);
    assert_eq!(deployment["patch"]["value"]["spec"]["minReadySeconds"], standalone["minReadySeconds"]);
    let linger = |container: &Value| {
        container["env"].as_array().unwrap().iter().find(|entry| entry["name"] == "QUOTUM_LINGER").unwrap().clone()
    };
    assert_eq!(linger(&deployment["container"]), linger(&standalone["template"]["spec"]["containers"][0]));
    // Envoy Gateway's own labels also match the reference service's pods, which never reply to gossip.
    assert_eq!(service["spec"]["selector"], deployment["pod"]["labels"]);
    assert_eq!(budget["spec"], json!({"maxUnavailable": 1, "selector": {"matchLabels": service["spec"]["selector"]}}));
}

#[test]
fn rate_limit_service_ports_match_manifests() {
    let pod = &documents(&read("envoy/deployment.yaml"))[0]["spec"]["template"];
    let container = &pod["spec"]["containers"][0];
    let command = container["command"][0].as_str().unwrap();
    assert!(read("Dockerfile").contains("ln -s /quotum /names/ratelimit") && command == "/bin/ratelimit");
    let parsed = Cli::try_parse_from(crate::arguments(vec![command.into()])).unwrap().command;
    let Command::Serve(parsed) = parsed else { panic!("the container does not run `quotum serve`") };
    let env = |name: &str| {
        let entry = container["env"].as_array()?.iter().find(|entry| entry["name"] == name)?;
        let field = entry["valueFrom"]["fieldRef"]["fieldPath"].as_str();
        let value = match field {
            Some(field) => POD.iter().find(|(known, _)| *known == field)?.1,
            None => entry["value"].as_str()?,
        };
        (!["QUOTUM_GOSSIP_KEY_FILE", "QUOTUM_PODS"].contains(&name)).then(|| value.to_owned())
    };
    let flags = Flags { is_ratelimit: parsed.is_ratelimit, ..Flags::default() };
    let keyless = config::load(None, &env, &flags).unwrap_err().to_string();
    assert!(
        keyless.starts_with("defaults: gossip.key_file: is required when gossip listens"),
        "the gossip key must be the only problem: {keyless}"
    );
    let alone = |name: &str| env(name).filter(|_| name != "QUOTUM_SEEDS");
    let config = config::load(None, &alone, &flags).unwrap();
    assert_survives_restarts(&config, container, &pod["spec"]["volumes"]);
    let rls = config.rls.unwrap();
    let mounts = container["volumeMounts"].as_array().unwrap();
    assert!(
        mounts.iter().any(|mount| Some(mount["mountPath"].as_str().unwrap()) == rls.path.to_str()),
        "{:?}",
        rls.path
    );
    let services = documents(&read("envoy/services.yaml"));
    let ports = |of: &Value, name: &str| -> Vec<u64> {
        of["ports"].as_array().unwrap().iter().filter_map(|port| port[name].as_u64()).collect()
    };
    assert_eq!(ports(container, "containerPort"), [8081, 8080, 9090, 7946]);
    assert_eq!(
        [&services[0], &services[1]].map(|service| ports(&service["spec"], "port")),
        [vec![8081, 8080], vec![7946]]
    );
    assert_eq!((rls.grpc, rls.http), (Listen::Everywhere(8081), Listen::Everywhere(8080)));
    let [asked, listed] = [0, 1].map(|place| services[place]["metadata"]["name"].as_str().unwrap());
    assert_eq!(env("QUOTUM_SEEDS").unwrap(), format!("{listed}:7946"));
    assert!(read("envoy/istio.yaml").contains(&format!("outbound|8081||{asked}.quotum.svc.cluster.local")));
    services.iter().for_each(|service| assert_eq!(service["spec"]["selector"], pod["metadata"]["labels"]));
}

#[test]
fn rate_limit_service_is_protected_like_the_proxy() {
    let list = documents(&read("envoy/kustomization.yaml")).remove(0);
    let files = list["resources"].as_array().unwrap().iter().map(|file| file.as_str().unwrap());
    let objects = files.flat_map(|file| documents(&read(format!("envoy/{file}")))).collect();
    let manifests = Manifests { name: "envoy", objects };
    let pod = manifests.pod();
    let selector = json!({"matchLabels": pod["metadata"]["labels"]});
    assert_eq!(manifests.one("PodDisruptionBudget")["spec"], json!({"maxUnavailable": 1, "selector": selector}));
    assert_eq!(pod["spec"]["topologySpreadConstraints"][0]["labelSelector"], selector);
    let policy = manifests.one("NetworkPolicy");
    assert_eq!(policy["spec"]["podSelector"], selector);
    let sources = |name: &str| {
        let has_port =
            |rule: &&Value| rule["ports"].as_array().unwrap().iter().any(|port| port["port"] == manifests.port(name));
        policy["spec"]["ingress"].as_array().unwrap().iter().find(has_port).expect(name)["from"].clone()
    };
    assert_eq!(sources("gossip"), json!([{"podSelector": selector}]));
    assert_eq!(sources("admin"), json!([{"namespaceSelector": {}}]));
    assert_eq!([sources("grpc"), sources("http")], [Value::Null, Value::Null]);
}
