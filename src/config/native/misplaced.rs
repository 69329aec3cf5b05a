//! Advice for a field that exists, but in another section of the config file.

use super::file::{Admin, Deployment, File, Gossip, Node, Proxy};
use crate::config::model::problem::Problem;
use crate::config::yaml::diagnostics::fields_of;
use crate::config::yaml::limits::Limit;

/// Replaces the list of valid fields in an error with the sections that have the unknown field, if any do.
pub(in crate::config) fn with_section(mut problem: Problem) -> Problem {
    let unknown = problem.message.strip_prefix("unknown field `").and_then(|rest| rest.split_once("`, expected"));
    let Some((name, _)) = unknown else { return problem };

    let sections = [
        ("at the top level, without indentation", fields_of::<File>()),
        ("under the top-level `node:`", fields_of::<Node>()),
        ("under the top-level `gossip:`", fields_of::<Gossip>()),
        ("under the top-level `proxy:`", fields_of::<Proxy>()),
        ("under the top-level `admin:`", fields_of::<Admin>()),
        ("in an entry of `deployments:`, beside its `model`", fields_of::<Deployment>()),
        ("in an entry of `limits:`", fields_of::<Limit>()),
        (
            "in a separate file, which `proxy.callers_file` names",
            &["keys", "callers", "issuers", "overruns", "missing_label"][..],
        ),
    ];

    let places = sections.iter().filter(|(_, fields)| fields.contains(&name)).map(|(place, _)| *place);
    let places = Vec::from_iter(places).join(" or ");
    if !places.is_empty() {
        problem.message = format!("unknown field `{name}`. It belongs {places}");
    }
    problem
}
