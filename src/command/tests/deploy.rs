//! Tests that the manifests in `deploy/` match the program: ports, probes, environment variables and timeouts. The
//! dashboard and alerts are tested in monitoring.rs.
//!
//! They read the kustomize base and the pre-rendered Helm chart in `deploy/rendered`, so they need no cluster, Helm or
//! kubectl. `tests/manifests/run` renders the chart again and compares the result with both.

mod envoy;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use clap::Parser;
use quotum::cluster::Seeds;
use quotum::config::{self, Config, Flags, Listen};
use quotum::{Limiter, server};
use serde_json::{Value, json};
use tower::ServiceExt;

use super::reference::file;
use crate::{Cli, Command};

/// Values that the Kubernetes downward API gives the test pod, by field path.
const POD: [(&str, &str); 3] =
    [("metadata.name", "quotum-5d8f-x7k2p"), ("status.podIP", "fd00::17"), ("metadata.namespace", "default")];

/// File names and contents of the mounted test Secrets.
const SECRETS: [(&str, &str); 2] = [
    ("gossip.key", "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff\n"),
    ("credentials", "a-credential\n"),
];

/// Memory that the container needs in addition to request bodies. See "Sizing" in docs/operating.md.
const MEMORY_BESIDE_BODIES: u64 = 256 << 20;

pub(crate) fn deploy() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy")
}

pub(crate) fn read(path: impl AsRef<Path>) -> String {
    let path = deploy().join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Parses all documents of a multi-document YAML text, skipping empty ones.
pub(crate) fn documents(text: &str) -> Vec<Value> {
    let parse = |text| serde_saphyr::from_str::<Value>(text).unwrap_or_else(|error| panic!("{error}: {text}"));
    format!("\n{text}").split("\n---\n").map(parse).filter(|document| !document.is_null()).collect()
}

/// The Kubernetes objects of one installation variant, such as the kustomize base or a rendered chart.
struct Manifests {
    name: &'static str,
    objects: Vec<Value>,
}

impl Manifests {
    /// Returns the objects that `kubectl kustomize deploy/` would produce, except for the Secrets.
    fn base() -> Self {
        let list = documents(&read("base/kustomization.yaml")).remove(0);
        let files = list["resources"].as_array().unwrap().iter().map(|file| file.as_str().unwrap().to_owned());
        let mut objects: Vec<Value> = files.flat_map(|file| documents(&read(Path::new("base").join(file)))).collect();
        let top = documents(&read("kustomization.yaml")).remove(0);
        assert_eq!(top["resources"], json!(["base"]));
        let image = &top["images"][0];
        let labels = &top["generatorOptions"]["labels"];
        for object in objects.iter_mut().filter(|object| object["kind"] == "Deployment") {
            let container = &mut object["spec"]["template"]["spec"]["containers"][0];
            assert_eq!(container["image"], image["name"]);
            container["image"] =
                json!(format!("{}:{}", image["newName"].as_str().unwrap(), image["newTag"].as_str().unwrap()));
        }
        let map = &top["configMapGenerator"][0];
        let file = map["files"][0].as_str().unwrap();
        let key = Path::new(file).file_name().unwrap().to_str().unwrap();
        objects.push(json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": map["name"], "labels": labels}, "data": {key: read(file)},
        }));
        Self { name: "base", objects }
    }

    /// Returns the objects of a pre-rendered Helm chart in `deploy/rendered`.
    fn rendered(name: &'static str) -> Self {
        Self { name, objects: documents(&read(format!("rendered/{name}.yaml"))) }
    }

    /// Returns the variants that run `quotum serve`, as opposed to embedding quotum.
    fn serving_variants() -> [Self; 4] {
        let [default, everything, own] = ["default", "everything", "secrets-of-your-own"].map(Self::rendered);
        [Self::base(), default, everything, own]
    }

    fn all(kind: &str, objects: &[Value]) -> Vec<Value> {
        objects.iter().filter(|object| object["kind"] == kind).cloned().collect()
    }

    fn one(&self, kind: &str) -> Value {
        let mut found = Self::all(kind, &self.objects);
        assert_eq!(found.len(), 1, "{kind} in {}", self.name);
        found.remove(0)
    }

    fn service(&self, headless: bool) -> Value {
        let is_headless = |service: &Value| service["spec"]["clusterIP"] == "None";
        let mut found = Self::all("Service", &self.objects);
        found.retain(|service| is_headless(service) == headless);
        assert_eq!(found.len(), 1, "{}", self.name);
        found.remove(0)
    }

    fn pod(&self) -> Value {
        self.one("Deployment")["spec"]["template"].clone()
    }

    fn container(&self) -> Value {
        let containers = &self.pod()["spec"]["containers"];
        assert_eq!(containers.as_array().unwrap().len(), 1);
        containers[0].clone()
    }

    fn env(&self) -> BTreeMap<String, String> {
        let env = self.container()["env"].as_array().unwrap().clone();
        let mut env: BTreeMap<String, String> =
            env.iter().map(|entry| (entry["name"].as_str().unwrap().to_owned(), value_of(entry))).collect();
        env.insert("UPSTREAM_API_KEY".into(), "sk-upstream".into());
        env.insert("KUBERNETES_SERVICE_HOST".into(), "fd00::1".into());
        env.insert("KUBERNETES_SERVICE_PORT".into(), "443".into());
        env
    }

    /// Returns the number of the container port with this name.
    fn port(&self, name: &str) -> u16 {
        let ports = self.container()["ports"].as_array().unwrap().clone();
        let port = ports.iter().find(|port| port["name"] == name).unwrap_or_else(|| panic!("{name}"));
        port["containerPort"].as_u64().unwrap().try_into().unwrap()
    }

    /// Writes the contents of the pod's volumes under `root` and loads the configuration as `quotum serve` would.
    /// Returns it together with the names of the environment variables that were looked up.
    fn serve(&self, root: &Path) -> (Config, BTreeSet<String>) {
        let (pod, container) = (self.pod(), self.container());
        let volumes = pod["spec"]["volumes"].as_array().unwrap();
        for mount in container["volumeMounts"].as_array().unwrap() {
            let volume = volumes.iter().find(|volume| volume["name"] == mount["name"]).unwrap();
            if !volume["emptyDir"].is_null() {
                assert_eq!(
                    mount["mountPath"],
                    self.env()["QUOTUM_STATE_DIR"],
                    "only the state directory may be writable"
                );
                continue;
            }
            assert_eq!(mount["readOnly"], true, "{mount}");
            assert!(mount["subPath"].is_null(), "a file mounted with subPath never receives updates");
            let folder = root.join(mount["mountPath"].as_str().unwrap().trim_start_matches('/'));
            fs::create_dir_all(&folder).unwrap();
            let map = Self::all("ConfigMap", &self.objects);
            let map = map.iter().find(|map| map["metadata"]["name"] == volume["configMap"]["name"]);
            match map {
                Some(map) => {
                    for (name, text) in map["data"].as_object().unwrap() {
                        // Redirect the container's absolute paths into the test directory.
                        let text = text.as_str().unwrap().replace("/etc/quotum", &at(root, "/etc/quotum"));
                        fs::write(folder.join(name), text).unwrap();
                    }
                }
                None => write_secrets(&folder),
            }
        }
        let arguments = container["args"].as_array().unwrap().iter().map(|argument| argument.as_str().unwrap());
        assert!(container["command"].is_null(), "the image's entry point is the binary");
        let cli = Cli::try_parse_from(["quotum"].into_iter().chain(arguments)).unwrap();
        let Command::Serve(flags) = cli.command else { panic!("the container does not run `quotum serve`") };
        assert!(
            flags.config.is_none() && flags.seeds.is_none(),
            "settings must come from environment variables, not flags"
        );
        let (env, looked_up) = (self.env(), RefCell::new(BTreeSet::new()));
        let variable = |name: &str| {
            looked_up.borrow_mut().insert(name.to_owned());
            env.get(name).map(|value| value.replace("/etc/quotum", &at(root, "/etc/quotum")))
        };
        let config = config::load(None, &variable, &Flags::default()).unwrap_or_else(|error| panic!("{error}"));
        (config, looked_up.into_inner())
    }
}

/// Writes every entry that a mounted Secret can have.
fn write_secrets(folder: &Path) {
    let tls = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let (certificate, key) = (tls.cert.pem(), tls.signing_key.serialize_pem());
    let callers = format!("keys: [{{ sha256: {} }}]", "ab".repeat(32));
    let optional = [("tls.crt", certificate.as_str()), ("tls.key", &key), ("callers.yaml", &callers)];
    for (name, text) in SECRETS.into_iter().chain(optional) {
        fs::write(folder.join(name), text).unwrap();
    }
}

/// Returns the value of an entry of a container's `env`.
fn value_of(entry: &Value) -> String {
    let field = &entry["valueFrom"]["fieldRef"]["fieldPath"];
    let from_kubelet = || POD.iter().find(|(name, _)| field == name).map(|(_, value)| *value);
    entry["value"].as_str().or_else(from_kubelet).unwrap_or_else(|| panic!("{entry}")).to_owned()
}

/// Checks the volume that keeps a restarted pod from spending a window twice.
fn assert_survives_restarts(config: &Config, container: &Value, volumes: &Value) {
    let state_dir = config.state_dir.as_ref().expect("a state directory").to_str().unwrap();
    let mount = container["volumeMounts"].as_array().unwrap().iter().find(|mount| mount["mountPath"] == state_dir);
    let mount = mount.expect("a volume at the state directory");
    let volume = volumes.as_array().unwrap().iter().find(|volume| volume["name"] == mount["name"]).unwrap();
    assert!(volume["emptyDir"].is_object() && mount["readOnly"].is_null(), "{volume} {mount}");
}

fn at(root: &Path, path: &str) -> String {
    root.join(path.trim_start_matches('/')).to_str().unwrap().to_owned()
}

/// Creates a temporary directory for one test.
fn folder(name: &str) -> PathBuf {
    let path = std::env::temp_dir().join(format!("quotum-deploy-{}-{name}", std::process::id()));
    fs::create_dir_all(&path).unwrap();
    path
}

fn seconds(value: &Value) -> Duration {
    Duration::from_secs(value.as_u64().unwrap_or_else(|| panic!("{value}")))
}

/// Converts a Kubernetes quantity such as `512Mi` to bytes.
fn bytes(value: &Value) -> u64 {
    let number = value.as_str().unwrap().strip_suffix("Mi").expect("in Mi");
    number.parse::<u64>().unwrap() << 20
}

#[test]
fn pod_config_is_valid_and_matches_container_ports() {
    for manifests in Manifests::serving_variants() {
        let root = folder(manifests.name);
        let (config, asked) = manifests.serve(&root);
        fs::remove_dir_all(&root).unwrap();
        assert_eq!(config.proxy.listen, Listen::Everywhere(manifests.port("proxy")));
        assert_eq!(config.admin, Listen::Everywhere(manifests.port("admin")));
        assert_eq!(config.gossip.listen, Listen::Everywhere(manifests.port("gossip")));
        assert_eq!(config.node, POD[0].1);
        let own = format!("[{}]:{}", POD[1].1, manifests.port("gossip"));
        assert_eq!(config.gossip.advertise.unwrap().to_string(), own);
        assert!(config.gossip.keys.is_keyed() && !config.gossip.insecure);
        assert!(!config.proxy.credentials.is_empty());
        assert_eq!(config.remarks, Vec::<String>::new());
        for name in manifests.env().keys().filter(|name| name.starts_with("QUOTUM_")) {
            assert!(
                *name == "QUOTUM_CONFIG" || asked.contains(name),
                "the manifest sets {name}, but the program does not read it"
            );
        }
        assert_minimal_discovery_role(&manifests, &config);
        let headless = manifests.service(true);
        let Seeds::Name { host, port } = &config.gossip.seeds else { panic!("{:?}", config.gossip.seeds) };
        assert_eq!(headless["metadata"]["name"], host.as_str());
        assert_eq!(*port, manifests.port("gossip"));
    }
}

/// If the pod uses API server discovery, asserts that its Role allows only listing and watching pods, and that its
/// selector is the pod's own labels. Otherwise asserts that there is no Role.
fn assert_minimal_discovery_role(manifests: &Manifests, config: &Config) {
    let roles = Manifests::all("Role", &manifests.objects);
    let Some(pods) = &config.gossip.pods else {
        assert_eq!(roles, Vec::<Value>::new(), "{}", manifests.name);
        return;
    };
    assert_eq!((pods.api.as_str(), pods.namespace.as_str()), ("https://[fd00::1]:443", "default"));
    assert_eq!(pods.container.as_deref(), manifests.container()["name"].as_str());
    let labels = manifests.pod()["metadata"]["labels"].clone();
    let labels = labels.as_object().unwrap();
    let asked: BTreeMap<&str, &str> = pods.selector.split(',').map(|pair| pair.split_once('=').unwrap()).collect();
    assert_eq!(asked.len(), labels.len());
    assert!(asked.iter().all(|(name, value)| labels[*name] == *value), "{asked:?}");
    let rules = json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["list", "watch"]}]);
    assert_eq!(manifests.one("Role")["rules"], rules);
    let binding = manifests.one("RoleBinding");
    assert_eq!(binding["roleRef"]["name"], manifests.one("Role")["metadata"]["name"]);
    assert_eq!(binding["subjects"][0]["name"], manifests.one("ServiceAccount")["metadata"]["name"]);
    assert_eq!(manifests.pod()["spec"]["serviceAccountName"], binding["subjects"][0]["name"]);
}

#[test]
fn services_match_pod_ports_and_headless_service_lists_unready_pods() {
    for manifests in Manifests::serving_variants() {
        let labels = &manifests.pod()["metadata"]["labels"];
        let names: BTreeMap<String, Value> = manifests.container()["ports"]
            .as_array()
            .unwrap()
            .iter()
            .map(|port| (port["name"].as_str().unwrap().to_owned(), port.clone()))
            .collect();
        for headless in [true, false] {
            let service = manifests.service(headless);
            assert_eq!(&service["spec"]["selector"], labels);
            for port in service["spec"]["ports"].as_array().unwrap() {
                let target = &names[port["targetPort"].as_str().unwrap()];
                assert_eq!((&port["port"], &port["protocol"]), (&target["containerPort"], &target["protocol"]));
            }
        }
        let spec = &manifests.service(true)["spec"];
        assert_eq!(spec["publishNotReadyAddresses"], true);
        assert_eq!(spec["ports"][0]["protocol"], "UDP");
        assert_eq!(names["gossip"]["protocol"], "UDP");
        let budget = Manifests::all("PodDisruptionBudget", &manifests.objects);
        assert!(budget.iter().all(|budget| &budget["spec"]["selector"]["matchLabels"] == labels));
        assert_eq!(&manifests.one("Deployment")["spec"]["selector"]["matchLabels"], labels);
    }
}

#[tokio::test]
async fn probes_use_existing_admin_endpoints() {
    let limiter = Limiter::builder().build().unwrap();
    let admin = server::admin_alone(limiter);
    for manifests in Manifests::serving_variants() {
        let container = manifests.container();
        for (probe, path) in [("readinessProbe", "/readyz"), ("livenessProbe", "/livez")] {
            let get = &container[probe]["httpGet"];
            assert_eq!((&get["port"], &get["path"]), (&json!("admin"), &json!(path)));
            let request = Request::get(get["path"].as_str().unwrap()).body(Body::empty()).unwrap();
            assert_eq!(admin.clone().oneshot(request).await.unwrap().status(), StatusCode::OK);
        }
        // The liveness probe must be patient: a restart loses the pod's share, and peers notice a hung pod sooner
        // anyway.
        let liveness = &container["livenessProbe"];
        assert!(
            seconds(&liveness["periodSeconds"]) * liveness["failureThreshold"].as_u64().unwrap() as u32
                >= Duration::from_secs(30)
        );
    }
    let monitor = documents(&read("chart/monitoring/servicemonitor.yaml")).remove(0);
    let endpoint = &monitor["spec"]["endpoints"][0];
    let request = Request::get(endpoint["path"].as_str().unwrap()).body(Body::empty()).unwrap();
    assert_eq!(admin.oneshot(request).await.unwrap().status(), StatusCode::OK);
    let headless = Manifests::base().service(true);
    assert!(headless["spec"]["ports"].as_array().unwrap().iter().any(|port| port["name"] == endpoint["port"]));
    for (label, value) in monitor["spec"]["selector"]["matchLabels"].as_object().unwrap() {
        assert_eq!(&headless["metadata"]["labels"][label], value);
    }
}

#[test]
fn grace_period_covers_linger_drain_and_leave() {
    for manifests in Manifests::serving_variants() {
        let root = folder(&format!("grace-{}", manifests.name));
        let (config, _) = manifests.serve(&root);
        fs::remove_dir_all(&root).unwrap();
        let grace = seconds(&manifests.pod()["spec"]["terminationGracePeriodSeconds"]);
        let takes = config.proxy.linger + config.proxy.drain.expect("proxy.drain must be set") + server::LEAVE_WITHIN;
        assert!(grace >= takes + Duration::from_secs(5), "{grace:?} for {takes:?}");
        // The pod must keep serving until a readiness probe has failed and the endpoint's removal has reached every
        // node.
        let readiness = &manifests.container()["readinessProbe"];
        assert!(config.proxy.linger > seconds(&readiness["periodSeconds"]));
    }
    let example = documents(&read("embedded/example.yaml")).remove(0);
    assert!(seconds(&example["spec"]["template"]["spec"]["terminationGracePeriodSeconds"]) > server::LEAVE_WITHIN);
}

#[test]
fn pod_runs_with_least_privilege() {
    for manifests in Manifests::serving_variants() {
        let (pod, container) = (manifests.pod(), manifests.container());
        let inside = &container["securityContext"];
        assert_eq!(pod["spec"]["securityContext"]["runAsNonRoot"], true);
        assert_eq!(pod["spec"]["securityContext"]["seccompProfile"]["type"], "RuntimeDefault");
        assert_eq!(
            (&inside["readOnlyRootFilesystem"], &inside["allowPrivilegeEscalation"]),
            (&json!(true), &json!(false))
        );
        assert_eq!(inside["capabilities"]["drop"], json!(["ALL"]));
        let has_role = !Manifests::all("Role", &manifests.objects).is_empty();
        assert_eq!(
            pod["spec"]["automountServiceAccountToken"], has_role,
            "only a pod with a Role may mount a service account token"
        );
        assert_eq!(manifests.one("ServiceAccount")["automountServiceAccountToken"], false);
        let root = folder(&format!("memory-{}", manifests.name));
        let (config, _) = manifests.serve(&root);
        fs::remove_dir_all(&root).unwrap();
        let limit = bytes(&container["resources"]["limits"]["memory"]);
        assert!(limit >= config.proxy.max_bodies as u64 + MEMORY_BESIDE_BODIES);
        assert!(container["resources"]["limits"]["cpu"].is_null(), "a throttled pod gossips late");
        assert!(!pod["spec"]["topologySpreadConstraints"].as_array().unwrap().is_empty());
    }
}

#[test]
fn network_policy_limits_gossip_to_own_pods() {
    for manifests in [Manifests::base(), Manifests::rendered("default"), Manifests::rendered("everything")] {
        let labels = &manifests.pod()["metadata"]["labels"];
        let policy = manifests.one("NetworkPolicy");
        assert_eq!(&policy["spec"]["podSelector"]["matchLabels"], labels);
        let mut open = BTreeMap::new();
        for rule in policy["spec"]["ingress"].as_array().unwrap() {
            for port in rule["ports"].as_array().unwrap() {
                open.insert(port["port"].as_u64().unwrap(), (port["protocol"].clone(), rule["from"].clone()));
            }
        }
        let ports = ["proxy", "admin", "gossip"].map(|name| u64::from(manifests.port(name)));
        assert_eq!(open.keys().copied().collect::<BTreeSet<_>>(), ports.into());
        let [proxy, admin, gossip] = ports;
        assert_eq!(open[&gossip], (json!("UDP"), json!([{"podSelector": {"matchLabels": labels}}])));
        assert_eq!(open[&proxy], (json!("TCP"), Value::Null));
        assert_eq!(open[&admin], (json!("TCP"), json!([{"namespaceSelector": {}}])), "inside the cluster only");
    }
}

#[test]
fn default_chart_equals_kustomize_base() {
    let by_name = |objects: &[Value]| -> BTreeMap<String, Value> {
        let plain = objects.iter().filter(|object| object["kind"] != "Secret");
        plain.map(|object| (format!("{} {}", object["kind"], object["metadata"]["name"]), object.clone())).collect()
    };
    let (base, mut chart) = (Manifests::base(), Manifests::rendered("default"));
    // Only Helm can compute the checksum that replaces the pods when an upstream key changes.
    let deployment = chart.objects.iter_mut().find(|object| object["kind"] == "Deployment").unwrap();
    let annotations = deployment["spec"]["template"]["metadata"].as_object_mut().unwrap().remove("annotations");
    assert_eq!(annotations.unwrap().as_object().unwrap().keys().collect::<Vec<_>>(), ["checksum/upstream"]);

    // Only Helm knows the cluster's version. A kustomization gets these keys from `deploy/spread`.
    for constraint in deployment["spec"]["template"]["spec"]["topologySpreadConstraints"].as_array_mut().unwrap() {
        assert_eq!(constraint.as_object_mut().unwrap().remove("matchLabelKeys"), Some(json!(["pod-template-hash"])));
    }

    assert_eq!(by_name(&base.objects), by_name(&chart.objects));
    let top = documents(&read("kustomization.yaml")).remove(0);
    let generated: BTreeSet<&str> =
        top["secretGenerator"].as_array().unwrap().iter().map(|secret| secret["name"].as_str().unwrap()).collect();
    let secrets = Manifests::all("Secret", &chart.objects);
    let rendered: BTreeSet<&str> = secrets.iter().map(|secret| secret["metadata"]["name"].as_str().unwrap()).collect();
    // `helm rollback` restores the chart's Secrets, so it makes none with keys that let someone in.
    assert_eq!(rendered, ["quotum-upstream"].into());
    assert_eq!(generated, ["quotum-gossip", "quotum-proxy", "quotum-upstream"].into());
    let chart = documents(&read("chart/Chart.yaml")).remove(0);
    assert_eq!(chart["appVersion"], env!("CARGO_PKG_VERSION"));
    assert_eq!(top["images"][0]["newTag"], env!("CARGO_PKG_VERSION"));
}

#[test]
fn embedded_example_sets_only_known_variables() {
    let manifests = Manifests::rendered("embedded");
    let example = documents(&read("embedded/example.yaml")).remove(0);
    let pod = &example["spec"]["template"];
    let container = &pod["spec"]["containers"][0];
    let map = manifests.one("ConfigMap");
    assert_eq!(container["envFrom"][0]["configMapRef"]["name"], map["metadata"]["name"]);
    let mut env = map["data"].as_object().unwrap().clone();
    for entry in container["env"].as_array().unwrap() {
        env.insert(entry["name"].as_str().unwrap().into(), json!(value_of(entry)));
    }
    let key = folder("embedded").join("key");
    fs::write(&key, SECRETS[0].1).unwrap();
    let asked = RefCell::new(BTreeSet::new());
    let variable = |name: &str| {
        asked.borrow_mut().insert(name.to_owned());
        let of_kubernetes =
            [("KUBERNETES_SERVICE_HOST", "127.0.0.1"), ("KUBERNETES_SERVICE_PORT", "1"), ("QUOTUM_NAMESPACE", "llm")];
        if let Some((_, value)) = of_kubernetes.iter().find(|(known, _)| *known == name) {
            return Some((*value).to_owned());
        }
        let value = env.get(name)?.as_str()?;
        Some(if name == "QUOTUM_GOSSIP_KEY_FILE" { key.to_str()?.to_owned() } else { value.to_owned() })
    };
    let config = config::load(None, &variable, &Flags::default()).unwrap_or_else(|error| panic!("{error}"));
    fs::remove_dir_all(key.parent().unwrap()).unwrap();
    // Only Kubernetes discovery reads this one.
    assert_eq!(env.remove("QUOTUM_CONTAINER").as_ref(), Some(&container["name"]));
    assert!(env.keys().all(|name| asked.borrow().contains(name)), "{env:?}");
    assert_survives_restarts(&config, container, &pod["spec"]["volumes"]);
    let mount = container["volumeMounts"][0]["mountPath"].as_str().unwrap();
    assert_eq!(env["QUOTUM_GOSSIP_KEY_FILE"], format!("{mount}/gossip.key"));
    let headless = manifests.service(true);
    let Seeds::Name { host, port } = config.gossip.seeds else { panic!("the seeds are not a DNS name") };
    assert_eq!(headless["metadata"]["name"], host);
    assert_eq!((&headless["spec"]["publishNotReadyAddresses"], port), (&json!(true), 7946));
    assert_eq!(headless["spec"]["selector"], pod["metadata"]["labels"]);
    assert_eq!(config.gossip.advertise.unwrap().port(), port);
    assert_eq!(container["ports"][0]["containerPort"], port);
    let kinds: BTreeSet<&str> = manifests.objects.iter().map(|object| object["kind"].as_str().unwrap()).collect();
    assert_eq!(kinds, ["ConfigMap", "Role", "RoleBinding", "Service", "ServiceAccount"].into());
}

#[test]
fn chart_mounts_callers_file_and_certificate_at_configured_paths() {
    let manifests = Manifests::rendered("callers-and-tls");
    let root = folder(manifests.name);
    let (config, _) = manifests.serve(&root);
    fs::remove_dir_all(&root).unwrap();
    assert!(config.proxy.tls.is_some() && config.proxy.credentials.is_empty());
    assert_eq!(config.proxy.callers.keys.len(), 1);

    let secret = manifests.one("Secret");
    let volumes = manifests.pod()["spec"]["volumes"].as_array().unwrap().clone();
    let volume = volumes.iter().find(|volume| volume["name"] == "tls").unwrap();
    assert_eq!(volume["secret"]["secretName"], secret["metadata"]["name"]);
    assert_eq!(secret["data"].as_object().unwrap().keys().collect::<Vec<_>>(), ["tls.crt", "tls.key"]);
}

#[test]
fn shipped_config_passes_offline_check() {
    let file = deploy().join("chart/quotum.yaml");
    let checked = config::check_offline(&file).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(checked.deployments, 1);
    let [unseen] = checked.remarks.as_slice() else { panic!("{:?}", checked.remarks) };
    for what in ["proxy.credentials_file (/etc/quotum/proxy/credentials)", "(os.environ/UPSTREAM_API_KEY)"] {
        assert!(unseen.contains(what), "{unseen}");
    }
    assert!(read("../docs/kubernetes.md").contains("quotum check-config --offline quotum.yaml"));
}

#[test]
fn image_build_includes_embedded_pages() {
    let ignored = file(".dockerignore");
    let pages: Vec<String> = crate::manual::names().split(", ").map(|name| format!("docs/{name}.md")).collect();
    assert!(pages.iter().any(|page| page == "docs/quickstart.md"), "{pages:?}");
    for page in pages {
        assert!(
            !ignored.lines().any(|left_out| page.starts_with(left_out)),
            ".dockerignore excludes {page}, which the binary embeds"
        );
    }
}
