//! The flags of the `budget` command. `python -m quotum budget` has the same ones.

use clap::{ArgGroup, Args};
use quotum::pod::commands::budget::{self, Amount, amount};

use crate::admin;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").requires("target")), group(ArgGroup::new("target")))]
pub(crate) struct Options {
    /// The caller, such as `user=alice`, `team=search model=gpt-4o` or `key=NAME`. A label alone lists its callers.
    #[arg(value_name = "LABEL=VALUE", group = "target")]
    caller: Vec<String>,
    /// Select a deployment's budget, by `budget_id`, deployment id or model.
    #[arg(long, value_name = "ID", group = "target")]
    deployment: Option<String>,
    /// Select a descriptor in this domain of Envoy's rate limit service. The LABEL=VALUE pairs are its entries.
    #[arg(long, requires = "caller", conflicts_with = "deployment")]
    domain: Option<String>,
    /// Add this amount to the usage, which leaves less. To raise the limit, edit its amount.
    #[arg(long, value_name = "AMOUNT", group = "change", value_parser = amount, allow_negative_numbers = true)]
    add: Option<Amount>,
    /// Subtract this amount from the usage, which stops at zero.
    #[arg(long, value_name = "AMOUNT", group = "change", value_parser = amount, allow_negative_numbers = true)]
    subtract: Option<Amount>,
    /// Set the usage to this amount.
    #[arg(long, value_name = "AMOUNT", group = "change", value_parser = amount, allow_negative_numbers = true)]
    set: Option<Amount>,
    /// Set the usage to zero, and clear any debt.
    #[arg(long, group = "change")]
    reset: bool,
    /// Unit of the limit to change, such as `usd` or `tokens`. Needed if there are several limits.
    #[arg(long, requires = "change")]
    unit: Option<String>,
    /// Window of the limit to change, such as `month` or `1h`. Needed if several limits have the unit.
    #[arg(long, requires = "change")]
    window: Option<String>,
    #[command(flatten)]
    admin: admin::Target,
    /// Print the pod's /budgets response as JSON.
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(options: Options) -> anyhow::Result<()> {
    let Options { caller, deployment, domain, add, subtract, set, reset, unit, window, admin, json } = options;
    let options = budget::Options { caller, deployment, domain, add, subtract, set, reset, unit, window, json };
    budget::run(options, &admin.address()).await
}
