//! Parsers for `models` and `model_groups` in the callers file.

use serde_saphyr::Spanned;

use super::only::spelled;
use crate::config::model::callers::{AllowedModels, ModelGroups};
use crate::config::yaml::setting::Check;
use crate::config::yaml::tree::Tree;

/// The most names in all groups together. A request is compared with each.
const MAX_GROUPED: usize = 1_000;

pub(super) fn groups(check: &mut Check<'_>, written: Option<Spanned<Tree>>, source: &str) -> ModelGroups {
    let mut groups = ModelGroups::default();
    let Some(written) = written else { return groups };
    let Tree::Map(entries) = &written.value else {
        check.problem(
            written.referenced,
            "model_groups",
            "is not a mapping. Write { premium: [gpt-5-pro, claude-opus-*] }",
        );
        return groups;
    };

    for (name, list) in entries {
        let mut reject = |why| check.problem(list.referenced, format!("model_groups.{name}"), why);
        if !(1..=256).contains(&name.len()) || name.contains('*') {
            reject("needs a name of 1 to 256 bytes, without `*`");
            continue;
        }
        match models(list, source) {
            Ok(models) if models.names().next().is_none() => {
                reject("is empty. List at least one model, or remove the group")
            }
            Ok(models) => groups.0.push((name.as_str().into(), models)),
            Err(why) => reject(why),
        }
    }

    if groups.0.iter().flat_map(|(_, models)| models.names()).count() > MAX_GROUPED {
        check.problem(written.referenced, "model_groups", "lists more than 1,000 names. Use prefixes, such as gpt-5*");
    }
    groups
}

/// Parses one model name or a list of them.
pub(super) fn models(written: &Spanned<Tree>, source: &str) -> Result<AllowedModels, &'static str> {
    let entries = match &written.value {
        Tree::List(entries) => &entries[..],
        Tree::Nothing => &[],
        _ => std::slice::from_ref(written),
    };
    let names: Option<Vec<String>> = entries.iter().map(|entry| spelled(source, entry).map(str::to_owned)).collect();
    AllowedModels::new(names.ok_or("is not a list of models. Write names, such as [gpt-4o, claude-*]")?)
}
