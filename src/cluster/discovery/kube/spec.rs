//! Identification of the container that runs quotum, from a pod's specification.
//!
//! Invariant: conflicting evidence identifies no container, because another container's exit would confirm a live
//! replica dead. One fleet can have pods with the library in `litellm`, and pods with a sidecar beside `litellm`.

use serde::Deserialize;

/// The fields of a pod's specification that discovery uses.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Spec {
    containers: Option<Vec<Container>>,
    init_containers: Option<Vec<Container>>,
}

impl Spec {
    /// Returns the name of the container that gossips on `port`: the pod's own `QUOTUM_CONTAINER`, or else `default`.
    pub(super) fn quotum_container<'a>(&'a self, default: Option<&'a str>, port: u16) -> Option<&'a str> {
        let containers = || [&self.containers, &self.init_containers].into_iter().flatten().flatten();
        let mut named = containers().filter_map(|container| container.env.0.as_deref());
        let name = named.next().or(default)?;

        let with_port = containers().filter(|container| container.declares(port)).map(|container| &*container.name);
        named.chain(with_port).all(|other| other == name).then_some(name)
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Container {
    name: String,
    env: ContainerVariable,
    ports: Option<Vec<Port>>,
}

impl Container {
    fn declares(&self, udp_port: u16) -> bool {
        self.ports.iter().flatten().any(|port| port.protocol == "UDP" && port.container_port == udp_port)
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Port {
    container_port: u16,
    protocol: String,
}

/// The value of `QUOTUM_CONTAINER`. Other variables are not stored, because they may be credentials.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "Option<Vec<Variable>>")]
struct ContainerVariable(Option<String>);

#[derive(Default, Deserialize)]
#[serde(default)]
struct Variable {
    name: String,
    value: Option<String>,
}

impl From<Option<Vec<Variable>>> for ContainerVariable {
    fn from(env: Option<Vec<Variable>>) -> Self {
        // Of repeated entries, the kubelet uses the last.
        let variable = env.into_iter().flatten().rfind(|variable| variable.name == "QUOTUM_CONTAINER");
        Self(variable.and_then(|variable| variable.value).filter(|name| !name.is_empty()))
    }
}
