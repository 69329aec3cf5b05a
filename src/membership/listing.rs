//! Short lists of names, for a problem that affects several limits or pods.

/// The most names in one list. The rest are only counted.
const MAX_NAMED: usize = 3;

/// Lists the distinct names in their order: `a`, `a and b`, or `a, b, c and 29 more`.
pub(crate) fn some_of<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let mut seen = std::collections::BTreeSet::new();
    let names = Vec::from_iter(names.into_iter().filter(|name| seen.insert(*name)));

    match &names[..] {
        all if all.len() > MAX_NAMED => format!("{} and {} more", all[..MAX_NAMED].join(", "), all.len() - MAX_NAMED),
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        all => all.concat(),
    }
}

/// Groups the items that have the same cause. The groups are in the order of their first items, and none is empty.
#[cfg(feature = "pod")]
pub(crate) fn by_cause<T, C: PartialEq>(items: impl IntoIterator<Item = T>, cause: impl Fn(&T) -> C) -> Vec<Vec<T>> {
    let mut groups: Vec<(C, Vec<T>)> = Vec::new();
    for item in items {
        let cause = cause(&item);
        match groups.iter_mut().find(|(known, _)| *known == cause) {
            Some((_, group)) => group.push(item),
            None => groups.push((cause, vec![item])),
        }
    }
    groups.into_iter().map(|(_, group)| group).collect()
}

#[test]
fn a_list_names_each_once_and_counts_the_rest() {
    let lists = ["a a", "b a b", "a b c", "a b c d e"].map(|names| some_of(names.split(' ')));
    assert_eq!(lists, ["a", "b and a", "a, b and c", "a, b, c and 2 more"]);
}
