//! The log line for a background response whose bound stays in budgets, with the commands that take it out.

use crate::config::model::callers::KEY;
use crate::layer::parts::{Background, Owner};
use crate::telemetry::window_name;

pub(super) fn log(background: &Background, is_stored: bool) {
    let bound = background.settlement().cost.unwrap_or_default().total.dollars();
    let commands = background.budgets().iter().map(|(owner, quota)| {
        format!("quotum budget {} --unit usd --window {} --subtract {bound}", target(owner), window_name(*quota))
    });
    let response = background.id();
    let command = commands.collect::<Vec<_>>().join("; ");
    if command.is_empty() {
        return;
    }

    if is_stored {
        tracing::info!(
            event = "background_stored",
            response,
            command,
            "the next process with this state directory will settle a background response. Only if there will be none, \
             run the command, with its amount lowered by the response's bill. Otherwise it would refund twice"
        );
    } else {
        tracing::warn!(
            event = "background_unsettled",
            response,
            command,
            "a background response stays charged its bound of ${bound}. To correct that, run the command, with its amount \
             lowered by the response's bill"
        );
    }
}

/// Returns the arguments that select an account.
fn target(owner: &Owner) -> String {
    let caller = match owner {
        Owner::Deployment(id) => return format!("--deployment={}", quoted(id)),
        Owner::Caller(caller) => caller,
    };

    let labels: Vec<&str> = caller.each.split(" x ").collect();
    let values: Vec<&str> = if labels.len() == 1 { vec![&caller.who] } else { caller.who.split(" x ").collect() };

    let argument = |(index, label): (usize, &&str)| {
        // A value that contains the separator is left to the operator, because a guess could name another caller.
        let value = if values.len() == labels.len() { values[index] } else { "VALUE" };
        let without_owner = if *label == KEY { value.split(' ').next().unwrap_or(value) } else { value };
        format!("{}={}", quoted(label), quoted(without_owner))
    };

    labels.iter().enumerate().map(argument).collect::<Vec<_>>().join(" ")
}

/// Makes text one word for a shell. Text that needs escapes is left out, because the log would escape them again.
fn quoted(text: &str) -> String {
    if text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./:@".contains(&byte)) {
        text.to_owned()
    } else if text.contains(['\'', '"', '\\']) || text.contains(char::is_control) {
        "VALUE".to_owned()
    } else {
        format!("'{text}'")
    }
}

#[test]
fn a_callers_name_stays_text_in_the_command() {
    let of = |each: &str, who: &str| {
        target(&Owner::Caller(crate::layer::parts::CallerLabels { each: each.into(), who: who.into() }))
    };
    assert_eq!([of("user", "a x $(id)"), of("user", "a'; id")], ["user='a x $(id)'", "user=VALUE"]);
    assert_eq!(of("key x model", "b1f463aa (alice) x gpt-4o"), "key=b1f463aa model=gpt-4o");
    assert_eq!(of("team x user", "a x b x c"), "team=VALUE user=VALUE");
}
