//! Prometheus' classic text format, for scrapers that do not accept OpenMetrics.

/// Converts OpenMetrics text to Prometheus' classic format, which declares counters with their `_total` suffix and has
/// no `# EOF` line.
pub fn classic(openmetrics: &str) -> String {
    let mut text = String::with_capacity(openmetrics.len());
    let mut help = None;

    for line in openmetrics.lines().filter(|line| *line != "# EOF") {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            // Hold the line back until the `# TYPE` line shows whether the name needs `_total`.
            help = Some(rest);
        } else if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            let total = if kind == "counter" { "_total" } else { "" };
            if let Some(help_text) = help.take().and_then(|rest| rest.strip_prefix(name)) {
                text.push_str(&format!("# HELP {name}{total}{help_text}\n"));
            }
            text.push_str(&format!("# TYPE {name}{total} {kind}\n"));
        } else {
            text.push_str(line);
            text.push('\n');
        }
    }

    text
}
