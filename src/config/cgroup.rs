//! The memory limit of this process's control group, in cgroups v1 and v2.

use std::path::{Component, Path, PathBuf};

/// Version 1 reports no limit as about 2^63 bytes, rounded to the page size.
const UNLIMITED: u64 = 1 << 62;

/// Returns a file's text, which is empty if the file cannot be read.
type Files<'a> = &'a dyn Fn(&Path) -> String;

/// Returns the lowest limit of the group and its ancestors in bytes, or `None` without a limit or without cgroups.
pub(super) fn memory_limit() -> Option<u64> {
    lowest_limit(&|path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned())
}

/// Entry point for the fuzz target. Reads `bytes` as the groups, the mounts and every other file, separated by `|`.
pub fn fuzz(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    lowest_limit(&|path| {
        let part = ["cgroup", "mountinfo"].iter().position(|name| path.ends_with(name)).unwrap_or(2);
        text.split('|').nth(part).unwrap_or_default().to_owned()
    });
}

fn lowest_limit(read: Files<'_>) -> Option<u64> {
    let groups = read(Path::new("/proc/self/cgroup"));
    let mounts = read(Path::new("/proc/self/mountinfo"));

    let mut limits = Vec::new();
    for mount in mounts.lines().filter_map(Mount::parse) {
        let Some(own) = groups.lines().find_map(|line| mount.group(line)) else { continue };
        for group in own.ancestors() {
            limits.extend(mount.limit(group, read));
        }
    }

    limits.into_iter().min().filter(|limit| *limit < UNLIMITED)
}

/// A mounted hierarchy that can limit memory.
struct Mount {
    /// The group that appears at `folder`.
    root: PathBuf,
    folder: PathBuf,
    is_v2: bool,
}

impl Mount {
    /// Parses a line of `/proc/self/mountinfo`.
    fn parse(line: &str) -> Option<Self> {
        let (place, filesystem) = line.split_once(" - ")?;
        let is_v2 = filesystem.starts_with("cgroup2 ");
        let is_v1 = filesystem.starts_with("cgroup ") && lists_memory(filesystem.rsplit(' ').next()?);
        if !is_v1 && !is_v2 {
            return None;
        }

        // The fourth and fifth fields are the root and the mount point. Spaces and backslashes are escaped in octal.
        let mut paths = place.split(' ').skip(3).map(|path| path.replace(r"\040", " ").replace(r"\134", r"\"));
        Some(Self { root: paths.next()?.into(), folder: paths.next()?.into(), is_v2 })
    }

    /// Returns the group in a line of `/proc/self/cgroup`, relative to this mount, if the mount contains it.
    fn group<'a>(&self, line: &'a str) -> Option<&'a Path> {
        let mut fields = line.splitn(3, ':');
        let controllers = fields.nth(1)?;
        // A line is `ID:CONTROLLERS:PATH`, and version 2 lists no controllers.
        let is_same_hierarchy = if self.is_v2 { controllers.is_empty() } else { lists_memory(controllers) };
        if !is_same_hierarchy {
            return None;
        }

        let group = Path::new(fields.next()?).strip_prefix(&self.root).ok();
        // A path with `..` is a group outside this process's cgroup namespace.
        group.filter(|group| !group.components().any(|part| part == Component::ParentDir))
    }

    fn limit(&self, group: &Path, read: Files<'_>) -> Option<u64> {
        let file = |name: &str| read(&self.folder.join(group).join(name));
        if self.is_v2 {
            // Without a limit the file contains `max`, which gives `None`.
            return file("memory.max").trim().parse().ok();
        }

        // This line includes the ancestors that a container cannot see.
        let stat = file("memory.stat");
        let inherited = stat.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit ")?.parse().ok());
        inherited.or_else(|| file("memory.limit_in_bytes").trim().parse().ok())
    }
}

fn lists_memory(list: &str) -> bool {
    list.split(',').any(|name| name == "memory")
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = "40 36 0:36 / /v1 rw - cgroup cgroup rw,memory\n";
    const V2: &str = "46 36 0:42 / /v2 rw shared:9 - cgroup2 cgroup2 rw\n";

    fn limit(groups: &str, mounts: &str, files: &[[&str; 2]]) -> Option<u64> {
        let files = [files, &[["/proc/self/cgroup", groups], ["/proc/self/mountinfo", mounts]]].concat();
        lowest_limit(&|path| {
            files.iter().find(|[name, _]| path == Path::new(name)).map_or_else(String::new, |[_, it]| format!("{it}\n"))
        })
    }

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_applies() {
        let files = [["/v2/memory.max", "9"], ["/v2/a/memory.max", "5"], ["/v2/a/b:c/memory.max", "3"]];
        assert_eq!(limit("0::/", V2, &files), Some(9));
        assert_eq!(limit("0::/a/b:c", V2, &files), Some(3));
        for own in ["max", "7"] {
            assert_eq!(limit("0::/a/b", V2, &[["/v2/a/memory.max", "5"], ["/v2/a/b/memory.max", own]]), Some(5));
        }
    }

    #[test]
    fn version_1_is_read_beside_version_2() {
        let files = [["/v1/a/memory.limit_in_bytes", "5"], ["/v1/other/memory.limit_in_bytes", "1"]];
        assert_eq!(limit("5:cpu:/other\n4:memory:/a/b\n0::/other", &[V2, V1].concat(), &files), Some(5));
    }

    #[test]
    fn container_with_version_1_finds_the_limit_of_a_hidden_ancestor() {
        let mount = r"40 36 0:36 /pods/a\134x2db /v\0401 ro - cgroup cgroup rw,memory";
        let files = [["/v 1/memory.limit_in_bytes", "9"], ["/v 1/memory.stat", "rss 1\nhierarchical_memory_limit 5"]];
        assert_eq!(limit(r"4:memory:/pods/a\x2db", mount, &files), Some(5));
    }

    #[test]
    fn unlimited_missing_and_foreign_groups_give_no_limit() {
        assert_eq!(limit("0::/", V2, &[["/v2/memory.max", "max"]]), None);
        assert_eq!(limit("4:memory:/", V1, &[["/v1/memory.limit_in_bytes", "9223372036854771712"]]), None);
        assert_eq!(limit("0::/../a", V2, &[["/v2/memory.max", "5"]]), None);
        assert_eq!(limit("", "", &[]), None);
    }
}
