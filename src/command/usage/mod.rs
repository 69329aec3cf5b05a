//! The `usage` command, which totals the usage records of any number of pods.

mod group;
mod ids;
mod output;
mod peak;
mod period;
mod report;
mod spreadsheet;

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{ArgGroup, Args, ValueEnum};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use quotum::pod::terminal;
use quotum::record_reader::{self, Entry};

use self::group::Dimension;
use self::output::{Skipped, counted};
use self::period::Period;
use self::report::Report;
use crate::{BAD_CONFIG, print, print_error};

/// Exit code for a report that lacks some records.
const INCOMPLETE: u8 = 2;

/// Number of damaged records whose location is printed.
const MAX_LISTED: u64 = 20;

pub(crate) const HELP: &str = "\
Examples:
  quotum usage pod-*.jsonl --by team --since 1d
  quotum usage pod-*.jsonl --by team,model --since yesterday --until today --time-zone Europe/Berlin
  kubectl logs -l app.kubernetes.io/name=quotum --tail=-1 | quotum usage - --by day,user --csv

Pods write the records if proxy.usage_log is set. For details, run `quotum help usage-records`.

Exit codes: 0 success; 2 the report was printed without some damaged records; 64 invalid flags, or no record has a
label of --by or --where; 1 a file cannot be read.";

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("output")))]
pub(crate) struct Options {
    /// Files with usage records, or `-` for standard input. Log lines and duplicate records are skipped.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Group by these, separated by commas: a caller label such as team, user, key or key_name, or model, fallback,
    /// deployment, node, path, status, outcome, refused_by, month, day or hour.
    #[arg(long, value_name = "NAME", default_value = "model", value_delimiter = ',', value_parser = Dimension::parse)]
    by: Vec<Dimension>,
    /// Count only the records with this value, as in team=search. NAME is any name of --by. Repeat the flag to require
    /// several names, or to allow several values of one.
    #[arg(long = "where", value_name = "NAME=VALUE", alias = "filter", value_parser = Dimension::parse_filter)]
    filters: Vec<(Dimension, String)>,
    /// Add columns for failed attempts, and for the dollars charged to callers' budgets.
    #[arg(long)]
    wide: bool,
    /// Add each row's highest requests, charged tokens and cost in any one window of this length.
    #[arg(long, value_name = "LENGTH")]
    peak: Option<peak::Length>,
    /// Start of the period: a duration before now (1d), a date (2026-12-26), a time (2026-12-26T09:00), today or
    /// yesterday.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    since: Option<String>,
    /// End of the period, which is not included. Takes the same values as --since.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    until: Option<String>,
    /// Time zone of dates, days and hours: a name such as Europe/Berlin, or an offset such as -05:00.
    #[arg(long, value_name = "ZONE", default_value = "UTC", value_parser = period::time_zone)]
    #[arg(allow_hyphen_values = true, aliases = ["timezone", "tz"])]
    time_zone: TimeZone,
    /// Output format.
    #[arg(long, default_value = "table", ignore_case = true, group = "output")]
    format: Format,
    /// Short for --format csv.
    #[arg(long, group = "output")]
    csv: bool,
    /// Short for --format json.
    #[arg(long, group = "output")]
    json: bool,
    /// Leave out the total row.
    #[arg(long)]
    no_total: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Table,
    Csv,
    Json,
}

struct Failure {
    exit_code: u8,
    message: String,
}

/// Reads the files and prints the report.
pub(crate) fn run(options: Options) -> ExitCode {
    match print_report(options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure { exit_code, message }) => {
            print_problem(&message);
            ExitCode::from(exit_code)
        }
    }
}

fn print_problem(message: &str) {
    print_error(format_args!("quotum: {}", terminal::line(message)));
}

fn print_report(options: Options) -> Result<(), Failure> {
    let invalid = |message| Failure { exit_code: BAD_CONFIG, message };
    let failed = |message| Failure { exit_code: 1, message };

    let since = options.since.as_deref();
    let until = options.until.as_deref();
    let period = Period::new(since, until, options.time_zone, Timestamp::now()).map_err(invalid)?;
    let mut report = Report::new(options.by, period);
    report.filters = options.filters;
    report.is_wide = options.wide;
    report.peak = options.peak;

    let mut skipped = Skipped::default();
    for path in &options.files {
        let name = if path == Path::new("-") { "standard input".into() } else { path.to_string_lossy() };
        let read = open(path).and_then(|input| read(input, &name, &mut report, &mut skipped));
        read.map_err(|error| failed(format!("cannot read {name}: {error}")))?;
    }

    report.check_labels().map_err(invalid)?;
    if report.extent.is_none() && skipped.damaged == 0 {
        print_problem("the input has no usage records. Pods write them only if proxy.usage_log is set.");
    }

    let with_total = !options.no_total;
    let text = if options.json || options.format == Format::Json {
        output::json(&report, skipped, with_total).map_err(|error| failed(error.to_string()))?
    } else if options.csv || options.format == Format::Csv {
        output::csv(&report, with_total)
    } else {
        output::table(&report, skipped, with_total)
    };
    print(format_args!("{text}")).map_err(|error| failed(error.to_string()))?;

    match skipped.damaged {
        0 => Ok(()),
        count => {
            let message = format!("the totals leave out {}.", counted(count, "damaged record"));
            Err(Failure { exit_code: INCOMPLETE, message })
        }
    }
}

fn open(path: &Path) -> io::Result<Box<dyn Read>> {
    if path == Path::new("-") {
        Ok(Box::new(io::stdin().lock()))
    } else if path.is_dir() {
        Err(io::Error::other(format!("it is a directory. Name its files, as in {}", path.join("*").display())))
    } else {
        Ok(Box::new(File::open(path)?))
    }
}

/// Adds the records of one input to the report, and prints the location of damaged ones.
fn read(input: impl Read, name: &str, report: &mut Report, skipped: &mut Skipped) -> io::Result<()> {
    record_reader::read(input, |line, entry| match entry {
        Entry::Record(record) => report.add(&record),
        Entry::Damaged(cause) => {
            skipped.damaged += 1;
            if skipped.damaged <= MAX_LISTED {
                print_problem(&format!("{name}:{line}: {cause}."));
            }
        }
        _ => skipped.other += 1,
    })
}
