//! The `budget` command, which shows and corrects usage through a pod's `/budgets` endpoint.

use anyhow::Context;
use http::Method;
use serde::Deserialize;
use serde_json::json;

use super::client::request;
use super::output::print;
use super::show::{format_amount, format_duration, format_time, percent};
use super::table::format_table;
use crate::pod::terminal;
use crate::telemetry::{AccountUsage, Adjusted, BudgetReport, LimitUsage};

/// The command's arguments, which `quotum budget --help` describes.
#[derive(Debug, Deserialize)]
#[allow(missing_docs, reason = "each field is the flag of the same name")]
pub struct Options {
    pub caller: Vec<String>,
    pub deployment: Option<String>,
    pub domain: Option<String>,
    pub add: Option<Amount>,
    pub subtract: Option<Amount>,
    pub set: Option<Amount>,
    pub reset: bool,
    pub unit: Option<String>,
    pub window: Option<String>,
    pub json: bool,
}

/// An amount as an operator writes it, such as `20000` or `$12.50`.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "String")]
pub struct Amount {
    number: f64,
    has_dollar_sign: bool,
}

impl TryFrom<String> for Amount {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        amount(&text)
    }
}

/// Parses an amount.
pub fn amount(text: &str) -> Result<Amount, &'static str> {
    let dollars = text.strip_prefix('$');
    let number = dollars.unwrap_or(text).parse().ok().filter(|number: &f64| number.is_finite() && *number >= 0.0);
    let number = number.ok_or("write a number that is not negative and has no commas, such as 20000 or 12.50")?;
    Ok(Amount { number, has_dollar_sign: dollars.is_some() })
}

impl Options {
    fn query(&self) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        if let Some(id) = &self.deployment {
            query.append_pair("deployment", id);
        }
        if let Some(domain) = &self.domain {
            query.append_pair("domain", domain);
        }
        for part in &self.caller {
            match part.split_once('=') {
                Some((label, value)) => query.append_pair("each", label).append_pair("value", value),
                None => query.append_pair("each", part),
            };
        }

        query.finish()
    }

    /// Returns the body of the `POST`, or `None` if no change is requested.
    fn change(&self) -> anyhow::Result<Option<String>> {
        let zero = self.reset.then_some(Amount { number: 0.0, has_dollar_sign: false });
        let changes = [("add", self.add), ("subtract", self.subtract), ("set", self.set.or(zero))];
        let Some((name, amount)) = changes.into_iter().find_map(|(name, amount)| Some((name, amount?))) else {
            return Ok(None);
        };

        anyhow::ensure!(self.caller.iter().all(|part| part.contains('=')), "name the caller as in user=alice");
        let unit = self.unit.as_deref().or(amount.has_dollar_sign.then_some("usd"));
        let is_usd = unit.is_some_and(|unit| unit.eq_ignore_ascii_case("usd"));
        anyhow::ensure!(is_usd || !amount.has_dollar_sign, "the amount is in dollars, but --unit is not usd");

        Ok(Some(json!({name: amount.number, "unit": unit, "window": self.window}).to_string()))
    }
}

/// Shows usage, after changing it if that is requested.
pub async fn run(options: Options, admin: &str) -> anyhow::Result<()> {
    let change = options.change()?;
    let method = if change.is_some() { Method::POST } else { Method::GET };
    let path = format!("/budgets?{}", options.query());
    let response = request(admin, method, &path, change.unwrap_or_default()).await?;

    let report: BudgetReport = serde_json::from_slice(&response)
        .context("the response is not from quotum. Check that --admin is a pod's admin port")?;

    let text = if options.json { terminal::json(String::from_utf8_lossy(&response).trim_end()) } else { show(&report) };
    print(format_args!("{text}"))?;

    anyhow::ensure!(
        report.adjusted.is_none_or(|adjusted| adjusted.confirmed),
        "the change was sent, but the pod does not show it. It may be waiting for another pod, or the limit already \
         tracks node.max_callers callers. Check the usage before you repeat the change"
    );
    Ok(())
}

fn show(report: &BudgetReport) -> String {
    let mut parts = Vec::from_iter(report.adjusted.as_ref().map(show_change));
    for (title, accounts) in [("DEPLOYMENT", &report.deployments), ("CALLER", &report.callers)] {
        if limits(accounts).next().is_some() {
            parts.push(table(title, accounts));
        }
        parts.extend(debts(title, accounts));
        parts.extend(unreachable(title, accounts));
    }
    parts.extend(rejections(&report.callers));

    for account in report.callers.iter().filter(|account| !account.is_known) {
        parts.push(format!(
            "No such caller has been seen: {} has no usage in its current windows, and has not recently sent a request \
             to this pod. Check the spelling.",
            terminal::line(&account.name)
        ));
    }
    if report.callers_omitted > 0 {
        parts.push(format!("{} more callers with lower usage are not shown.", report.callers_omitted));
    }
    if report.callers_hidden {
        parts.push(
            "Callers are not shown, because that needs an operator. Run this on the pod, or set QUOTUM_ADMIN_KEY."
                .into(),
        );
    }
    parts.extend(report.advice.as_deref().map(terminal::line));
    if parts.is_empty() {
        parts
            .push("The configuration names no such caller or budget. To look one up, name it as in user=alice.".into());
    }

    parts.join("\n\n")
}

fn show_change(Adjusted { unit, window, before, change, debt_cleared, .. }: &Adjusted) -> String {
    let from = format_amount(*before, unit);
    let to = format_amount(before + change, unit);
    let limit = terminal::line(&format!("{unit}, {window}"));
    let usage = if *change == 0.0 {
        format!("Usage ({limit}) is already {from}.")
    } else {
        format!("Changed usage ({limit}) from {from} to {to}.")
    };

    if *debt_cleared > 0.0 {
        format!("{usage} Cleared a debt of {}.", format_amount(*debt_cleared, unit))
    } else {
        usage
    }
}

/// Returns every limit of these accounts, each with its account.
fn limits(accounts: &[AccountUsage]) -> impl Iterator<Item = (&AccountUsage, &LimitUsage)> {
    accounts.iter().flat_map(|account| account.limits.iter().map(move |usage| (account, usage)))
}

/// Returns the cells that start a limit's row: its account's name, its unit and its window.
fn first_cells(account: &AccountUsage, usage: &LimitUsage) -> [String; 3] {
    [account.name.clone(), usage.unit.clone(), usage.window.clone()]
}

/// Formats one row for each limit that has a debt, if any has.
fn debts(title: &str, accounts: &[AccountUsage]) -> Option<String> {
    let mut rows = vec![[title, "UNIT", "WINDOW", "DEBT", "ENDS"].map(str::to_owned)];
    for (account, usage) in limits(accounts) {
        let (Some(delay), Some(time)) = (usage.debt_ends_in_ms, usage.debt_ends_at_unix_ms) else { continue };
        let [name, unit, window] = first_cells(account, usage);
        let ends = format!("in {} ({})", format_duration(delay), format_time(time));
        rows.push([name, unit, window, format_amount(usage.debt, &usage.unit), ends]);
    }

    let note = "Usage above a limit is a debt, which the next windows repay. --reset clears it:";
    (rows.len() > 1).then(|| format!("{note}\n{}", format_table(&rows, 3..4)))
}

/// Formats one row for each caller whose limits have rejected requests or would have, if there is any.
fn rejections(callers: &[AccountUsage]) -> Option<String> {
    let mut rows = vec![["CALLER", "REJECTED", "WOULD REJECT"].map(str::to_owned)];
    for account in callers.iter().filter(|account| account.rejected > 0 || account.would_reject > 0) {
        let count = |requests: u64| format_amount(requests as f64, "requests");
        rows.push([account.name.clone(), count(account.rejected), count(account.would_reject)]);
    }

    let note = "Requests at this pod that the caller's limits rejected in the last 10 to 20 minutes, or would have in a \
                dry run:";
    (rows.len() > 1).then(|| format!("{note}\n{}", format_table(&rows, 1..3)))
}

/// Formats one row for each limit of which unreachable pods hold a part, if there is any.
fn unreachable(title: &str, accounts: &[AccountUsage]) -> Option<String> {
    let mut rows = vec![[title, "UNIT", "WINDOW", "UNREACHABLE"].map(str::to_owned)];
    for (account, usage) in limits(accounts).filter(|(_, usage)| usage.unreachable > 0.0) {
        let [name, unit, window] = first_cells(account, usage);
        rows.push([name, unit, window, format_amount(usage.unreachable, &usage.unit)]);
    }

    let note = "While a pod is unreachable, USED can include credit that another pod has borrowed and not spent. It is not \
                lost.\nREMAINING includes these shares of unreachable pods:";
    (rows.len() > 1).then(|| format!("{note}\n{}", format_table(&rows, 3..4)))
}

/// Formats one row for each limit of each account.
fn table(title: &str, accounts: &[AccountUsage]) -> String {
    let rule = if accounts.iter().any(|account| account.rule.is_some()) { "RULE" } else { "" };
    let headings = [title, "UNIT", "WINDOW", "USED", "LIMIT", "USE", "REMAINING", "RESETS", rule];
    let mut rows = vec![headings.map(str::to_owned)];
    let mut reserved = Vec::new();

    for (account, usage) in limits(accounts) {
        let [name, unit, window] = first_cells(account, usage);
        let mut used = format_amount(usage.used, &unit);
        let limit = format_amount(usage.limit, &unit);
        let remaining = format_amount(usage.remaining, &unit);
        let resets = format!("in {} ({})", format_duration(usage.resets_in_ms), format_time(usage.resets_at_unix_ms));
        let resets = if usage.observed { format!("{resets}, not enforced") } else { resets };

        let mut part = format!("{}%", percent(usage));
        if usage.unreported > 0.0 {
            // Other pods hold this much, and have not reported whether they have used it.
            used = format!("{} to {used}", format_amount((usage.used - usage.unreported).max(0.0), &unit));
            part = format!("up to {part}");
        }

        if usage.reserved > 0.0 {
            let spent = format_amount(usage.used - usage.reserved, &unit);
            let held = format_amount(usage.reserved, &unit);
            reserved.push([name.clone(), unit.clone(), window.clone(), spent, held]);
        }

        let until = account.rule_expires_at_unix_ms.map(|time| format!(", until {}", format_time(time)));
        let rule = account.rule.iter().cloned().chain(until).collect();
        rows.push([name, unit, window, used, limit, part, remaining, resets, rule]);
    }

    if reserved.is_empty() {
        return format_table(&rows, 3..7);
    }

    reserved.insert(0, [title, "UNIT", "WINDOW", "SPENT", "RESERVED"].map(str::to_owned));
    let note = "USED includes what is reserved for requests in flight, also at pods that have crashed:";
    format!("{}\n\n{note}\n{}", format_table(&rows, 3..7), format_table(&reserved, 3..5))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_shares_and_unspent_credit_are_explained() {
        let limits = [json!({"unit": "usd", "limit": 200, "used": 133.33, "unreachable": 66.5})];
        let table = show(&serde_json::from_value(json!({"callers": [{"name": "a", "limits": limits}]})).unwrap());
        assert!(table.contains("borrowed and not spent") && table.contains("$66.50"), "{table}");
    }

    #[test]
    fn rejections_and_unknown_callers_are_reported() {
        let limits = [json!({"unit": "tokens"})];
        let callers = [
            json!({"name": "team=a", "rejected": 1200, "would_reject": 3, "limits": limits}),
            json!({"name": "team=b", "is_known": false, "limits": limits}),
        ];
        let text = show(&serde_json::from_value(json!({"callers": callers})).unwrap());
        assert!(text.contains("WOULD REJECT\nteam=a     1,200             3\n\n"), "{text}");
        assert!(text.contains("been seen: team=b has") && !text.contains("been seen: team=a"), "{text}");
    }

    #[test]
    fn wide_characters_keep_the_columns_aligned() {
        let callers = ["user=山田", "user=abcd"].map(|name| json!({"name": name, "limits": [{"unit": "usd"}]}));
        let table = show(&serde_json::from_value(json!({"callers": callers})).unwrap());
        assert!(table.contains("\nuser=山田  usd") && table.contains("\nuser=abcd  usd"), "{table}");
    }

    #[test]
    fn usage_that_other_pods_have_not_reported_is_a_range() {
        let limits = [json!({"unit": "requests", "limit": 8, "used": 8, "unreported": 6})];
        let table = show(&serde_json::from_value(json!({"callers": [{"name": "a", "limits": limits}]})).unwrap());
        assert!(table.contains("2 to 8") && table.contains("up to 100%"), "{table}");
    }

    #[test]
    fn a_debt_is_shown_with_its_end() {
        let limits = [json!({"unit": "tokens", "debt": 5000, "debt_ends_in_ms": 259_200_000,
                             "debt_ends_at_unix_ms": 1_798_761_600_000u64})];
        let table = show(&serde_json::from_value(json!({"callers": [{"name": "a", "limits": limits}]})).unwrap());
        assert!(table.contains("DEBT") && table.contains("5,000  in 3 days (2027-01-01 00:00:00 UTC)"), "{table}");
    }

    #[test]
    fn table_shows_dollars_and_escapes_names() {
        let limit = |unit: &str, limit: f64, used: f64| {
            json!({"unit": unit, "window": "month", "limit": limit, "used": used, "remaining": limit - used,
                   "resets_in_ms": 259_200_000, "resets_at_unix_ms": 1_798_761_600_000u64})
        };
        let limits = [limit("usd", 2000.0, 12.5), limit("tokens", 50_000.0, 49_999.0)];
        let report = serde_json::from_value(json!({"callers": [{"name": "user=a\n\x1b", "limits": limits}]})).unwrap();
        assert_eq!(
            show(&report).lines().collect::<Vec<_>>(),
            [
                r"CALLER          UNIT    WINDOW    USED      LIMIT  USE  REMAINING  RESETS",
                r"user=a\n\u{1b}  usd     month   $12.50  $2,000.00   0%  $1,987.50  in 3 days (2027-01-01 00:00:00 UTC)",
                r"user=a\n\u{1b}  tokens  month   49,999     50,000  99%          1  in 3 days (2027-01-01 00:00:00 UTC)",
            ]
        );
    }
}
