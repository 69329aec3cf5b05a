//! Tests of `quotum usage`, with input in the forms in which operators collect it.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::harness::Folder;

const LOG_LINE: &str = r#"{"timestamp":"2026-12-26T07:00:00Z","level":"WARN","request_id":"a-1","outcome":"failed"}"#;
const STARTUP_LINE: &str = r#"{"admin":"[::]:9090","gossip":null,"proxy":"[::]:4000","replica":"01-ab"}"#;

/// Returns a record of the team `search` with 100 input and 10 output tokens. `changes` replace its fields.
fn record(id: &str, changes: Value) -> String {
    let mut fields = json!({
        "request_id": id.rsplit_once('-').unwrap().0, "time": "2026-12-26T07:00:00.000Z", "node": "pod-a",
        "caller": {"key": "2bd806c9", "team": "search"}, "model": "m", "deployment": "eu", "status": 200,
        "outcome": "reported", "input_tokens": 100, "cached_input_tokens": 40, "cache_write_tokens": 5,
        "output_tokens": 10, "charged_tokens": 70, "cost_usd": "0.100000",
    });
    fields.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    format!("{{\"version\":1,\"id\":\"{id}\",{}\n", &fields.to_string()[1..])
}

fn of_team(id: &str, team: &str) -> String {
    record(id, json!({"caller": {"team": team}}))
}

#[derive(Debug, PartialEq)]
struct Output {
    code: i32,
    out: String,
    err: String,
}

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quotum"));
    command.arg("usage").args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn usage(input: impl AsRef<[u8]>, arguments: &[&str]) -> Output {
    let mut child = command(arguments).spawn().unwrap();
    // The command may exit without reading its input.
    let _ = child.stdin.take().unwrap().write_all(input.as_ref());
    let output = child.wait_with_output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    Output { code: output.status.code().unwrap(), out, err }
}

/// Returns the first `columns` cells of each row of a CSV report, without the headings.
fn csv(input: impl AsRef<[u8]>, arguments: &[&str], columns: usize) -> Vec<String> {
    let output = usage(input, &[&["-", "--csv"], arguments].concat());
    assert_eq!((output.code, output.err.as_str()), (0, ""));
    output.out.lines().skip(1).map(|row| row.split(',').take(columns).collect::<Vec<_>>().join(",")).collect()
}

/// Returns records with a retry, a fallback, a rejection, a broken stream and a model without a price.
fn mixed_records() -> String {
    let unused = |outcome: &str| {
        json!({"outcome": outcome, "input_tokens": 0, "cached_input_tokens": 0, "cache_write_tokens": 0,
               "output_tokens": 0, "charged_tokens": 0, "cost_usd": null})
    };
    [
        record("a-1-1", unused("failed")),
        record("a-1-2", unused("failed")),
        record("a-1-3", json!({"deployment": "us"})),
        record("a-2-1", json!({"outcome": "cut", "cost_usd": "1200.200000"})),
        record("a-3-0", unused("refused")),
        record("b-1-1", json!({"caller": {"team": "ads"}})),
        record("b-2-1", json!({"caller": {"team": "ads"}, "cost_usd": null})),
        record("b-3-1", json!({"caller": {}, "cost_usd": null})),
    ]
    .concat()
}

#[test]
fn table_totals_requests_tokens_and_dollars() {
    let output = usage(mixed_records(), &["-", "--by", "team"]);
    assert_eq!((output.code, output.err.as_str()), (0, ""));
    assert_eq!(
        output.out.lines().collect::<Vec<_>>(),
        [
            "TEAM    REQUESTS  REJECTED  INPUT  CACHED  CACHE WRITE  OUTPUT  CHARGED           COST",
            "search         3         1    200      80           10      20      140  $1,200.300000",
            "ads            2         0    200      80           10      20      140      $0.100000  *",
            "(none)         1         0    100      40            5      10       70              -",
            "TOTAL          6         1    500     200           25      50      350  $1,200.400000  *",
            "",
            "Counted 8 records.",
            "The input has records from 2026-12-26 07:00:00 UTC to 2026-12-26 07:00:00 UTC.",
            "No price is known for 2 records, so a cost marked * is too low and - is unknown.",
            "The tokens of 1 record are estimates, because the upstream did not report them.",
        ]
    );
}

#[test]
fn csv_and_json_have_the_same_totals() {
    assert_eq!(
        usage(mixed_records(), &["-", "--by", "team", "--format", "CSV"]).out,
        "team,requests,rejected,input_tokens,cached_input_tokens,cache_write_tokens,output_tokens,charged_tokens,\
         cost_usd,unpriced_records,estimated_records\nsearch,3,1,200,80,10,20,140,1200.300000,0,1\n\
         ads,2,0,200,80,10,20,140,0.100000,1,0\n,1,0,100,40,5,10,70,,1,0\nTOTAL,6,1,500,200,25,50,350,1200.400000,2,1\n"
    );
    let report: Value = serde_json::from_str(&usage(mixed_records(), &["-", "--by", "team", "--json"]).out).unwrap();
    assert_eq!(
        report["total"],
        json!({"requests": 6, "rejected": 1, "input_tokens": 500, "cached_input_tokens": 200, "cache_write_tokens": 25,
               "output_tokens": 50, "charged_tokens": 350, "cost_usd": "1200.400000", "unpriced_records": 2,
               "estimated_records": 1})
    );
    assert_eq!(report["rows"][0]["group"], json!({"team": "search"}));
    assert_eq!([&report["rows"][2]["group"], &report["rows"][2]["cost_usd"]], [&json!({"team": null}), &Value::Null]);
}

#[test]
fn request_with_a_fallback_counts_for_each_deployment_and_once_in_the_total() {
    assert_eq!(csv(mixed_records(), &["--by", "deployment"], 2), ["eu,6", "us,1", "TOTAL,6"]);
    let rows = ["search,eu,3", "ads,eu,2", "search,us,1", ",eu,1", "TOTAL,,6"];
    assert_eq!(csv(mixed_records(), &["--by", "team,deployment"], 3), rows);
}

#[test]
fn records_of_the_released_pod_are_read() {
    assert_eq!(
        csv(include_str!("../contract/files/state-0.8.0/records.jsonl"), &["--by", "model"], 9),
        [
            "jobs,1,0,21,0,0,400,421,0.004000",
            "m,4,0,12,0,0,400,412,0.004000",
            "daily,2,0,6,0,0,200,206,0.002000",
            "paid,2,0,6,0,0,200,206,0.002000",
            "TOTAL,9,0,45,0,0,1200,1245,0.012000",
        ]
    );
}

#[test]
fn records_of_version_1_are_read() {
    assert_eq!(
        csv(include_str!("records/version-1.jsonl"), &["--by", "team,key_name,fallback"], 13),
        [
            "research,alice-laptop,,1,0,5120,4096,0,212,1236,0.007481,0,0",
            "search,,,2,1,100,0,0,0,100,0.000250,0,1",
            "search,,llama,1,0,100,0,0,500,600,,1,1",
            ",,,1,0,40,0,0,75,115,,1,1",
            "TOTAL,,,4,1,5360,4096,0,787,2051,0.007731,2,3",
        ]
    );
}

#[test]
fn large_sums_are_exact() {
    let large = json!({"cost_usd": "9007199254.740993", "input_tokens": u64::MAX});
    let input = record("a-1-1", large.clone()) + &record("a-2-1", large);
    assert_eq!(csv(input, &["--no-total"], 9), ["m,2,0,36893488147419103230,80,10,20,140,18014398509.481986"]);
}

#[test]
fn overlapping_files_are_counted_once() {
    let folder = Folder::new();
    let [one, two, three] = ["a-1-1", "a-2-1", "b-1-1"].map(|id| record(id, json!({})));
    let files = [folder.write("old", &format!("{one}{two}")), folder.write("new", &format!("{two}{three}"))];
    let output = usage(&one, &[&files[0], "-", &files[1], "--json"]);
    let report: Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!([&report["total"]["input_tokens"], &report["input"]["duplicates"]], [300, 2]);
}

#[test]
fn period_and_days_follow_the_time_zone() {
    let times = ["2026-12-24T22:59:59.999Z", "2026-12-24T23:00:00Z", "2026-12-25T22:30:00Z", "2026-12-25T23:00:00Z"];
    let input: String = (1..).zip(times).map(|(i, time)| record(&format!("a-{i}-1"), json!({"time": time}))).collect();
    let berlin = ["--by", "day", "--time-zone", "Europe/Berlin", "--since", "2026-12-25", "--until", "2026-12-26"];
    assert_eq!(csv(&input, &berlin, 2), ["2026-12-25,2", "TOTAL,2"]);
    assert_eq!(csv(&input, &["--by", "day"], 2), ["2026-12-24,2", "2026-12-25,2", "TOTAL,4"]);
    let hours = ["--by", "Team", "--by", "hour,status", "--time-zone", "-05:00", "--until", "2026-12-24T18:00"];
    assert_eq!(csv(&input, &hours, 4), ["search,2026-12-24 17:00,200,1", "TOTAL,,,1"]);

    let hours_ago =
        |hours: i64| json!({"time": (jiff::Timestamp::now() - jiff::SignedDuration::from_hours(hours)).to_string()});
    let input = record("a-1-1", hours_ago(1)) + &record("a-2-1", hours_ago(25));
    assert_eq!(csv(input, &["--since", "1d"], 2), ["m,1", "TOTAL,1"]);
}

#[test]
fn collected_logs_give_the_same_report_as_the_plain_records() {
    let plain = of_team("a-1-1", "Zoë 👩‍💻") + &record("a-2-1", json!({"future": {"id": [1]}, "level": "info"}));
    let log = format!("{STARTUP_LINE}\n{LOG_LINE}\n\nDefaulted container \"quotum\"\nWARN Peer {{ id: 1 }}\n{plain}");
    let each = |wrap: &dyn Fn(&str) -> String| log.lines().map(wrap).collect::<String>().into_bytes();
    let utf16 = |text: &str, unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
    let windows = format!("\u{feff}{}", plain.replace('\n', "\r\n"));
    const TIME: &str = "2026-12-26T07:00:00.123456789Z";
    let split_by_cri = |line: &str| {
        let (start, end) = line.split_at(line.len().min(20));
        format!("{TIME} stdout P {start}\n{TIME} stderr F {LOG_LINE}\n{TIME} stdout F {end}\n")
    };
    let docker = |text: &str| format!("{}\n", json!({"log": text, "stream": "stdout", "time": TIME}));
    let expected = csv(&plain, &["--by", "team"], 11);
    assert_eq!(expected.len(), 3);
    for (form, input) in [
        ("kubectl", each(&|line| format!("[pod/quotum-0/quotum] {TIME} {line}\n"))),
        ("CRI", each(&split_by_cri)),
        (
            "Docker",
            each(&|line| docker(&line[..line.len().min(9)]) + &docker(&format!("{}\n", &line[line.len().min(9)..]))),
        ),
        ("no line breaks", plain.replace('\n', "").into_bytes()),
        ("array", format!("[{}]", plain.trim_end().replace('\n', ",")).into_bytes()),
        ("numbers from a log store", plain.replace(":100,", ":100.0,").replace(":70,", ":\"70\",").into_bytes()),
        ("BOM and CRLF", windows.clone().into_bytes()),
        ("UTF-16LE", utf16(&windows, u16::to_le_bytes)),
        ("UTF-16BE", utf16(&windows, u16::to_be_bytes)),
    ] {
        assert_eq!(csv(input, &["--by", "team"], 11), expected, "{form}");
    }
}

#[test]
fn utf16_without_a_byte_order_mark_is_rejected() {
    for unit in [u16::to_le_bytes, u16::to_be_bytes] {
        let input: Vec<u8> = record("a-1-1", json!({})).encode_utf16().flat_map(unit).collect();
        let output = usage(input, &["-"]);
        assert!(output.code == 1 && output.out.is_empty(), "{output:?}");
        assert!(output.err.contains("UTF-16 without a byte order mark. Save it as UTF-8"), "{output:?}");
    }
}

#[test]
fn damaged_records_are_reported_with_their_line_and_cause() {
    let (good, bad) = (record("a-1-1", json!({})), record("a-2-1", json!({})));
    let changed = |from: &str, to: &str| bad.replace(from, to).into_bytes();
    let mut latin1 = changed("search", "s?arch");
    latin1.iter_mut().filter(|byte| **byte == b'?').for_each(|byte| *byte = 0xe9);
    for (line, cause) in [
        (bad.as_bytes()[..60].to_vec(), "is cut off"),
        (bad.as_bytes()[200..].to_vec(), "start of the record is missing"),
        (changed(":100,", ":-1,"), "`input_tokens` is not a whole number"),
        (changed(":100,", ":100.5,"), "`input_tokens` is not a whole number"),
        (changed("0.100000", "0,1"), "`cost_usd` is not an amount"),
        (changed("T07:00:00.000Z", ""), "`time` is not"),
        (changed("\"id\":", "\"ID\":"), "has no `id`"),
        (changed("\"version\":1", "\"version\":2"), "needs a later release"),
        (latin1, "`caller` is not|UTF-8"),
        (json!({"line": bad}).to_string().into_bytes(), "nested in another JSON object"),
        (vec![0; 100], "binary content"),
        (changed("search", &"x".repeat(2 << 20)), "longer than 1 MiB"),
    ] {
        let output = usage([good.as_bytes(), &line].concat(), &["-", "--csv"]);
        assert!(output.code == 2 && output.out.contains("\nTOTAL,1,"), "{cause}: {output:?}");
        assert!(output.err.starts_with("quotum: standard input:2: "), "{output:?}");
        assert!(cause.split('|').any(|cause| output.err.contains(cause)), "{cause}: {output:?}");
    }
}

#[test]
fn record_cut_at_any_byte_is_reported_and_the_next_one_is_counted() {
    let (cut, next) = (record("a-1-1", json!({})), record("a-2-1", json!({})));
    let lengths = 1..cut.trim_end().len();
    let input: String = lengths.clone().map(|length| format!("{0}\n{0}{next}", &cut[..length])).collect();
    let report: Value = serde_json::from_str(&usage(input, &["-", "--json"]).out).unwrap();
    let input = &report["input"];
    assert_eq!([&input["damaged"], &input["counted"], &input["duplicates"]], [2 * lengths.len(), 1, lengths.len() - 1]);
}

#[test]
fn values_from_callers_stay_text() {
    for (team, cell) in [
        ("=1+1", "'=1+1"),
        ("@SUM(A1)", "'@SUM(A1)"),
        ("-2", "'-2"),
        (" +1", "\"' +1\""),
        ("\t=1", r"'\t=1"),
        ("007", "'007"),
        ("1e5", "'1e5"),
        ("true", "'true"),
        ("SEPT2", "'SEPT2"),
        ("'a", "''a"),
        ("", "'"),
        ("Total", "'Total"),
        ("a;=1", "\"a;'=1\""),
        ("a,\"b\"\nc", r#""a,""b""\nc""#),
        ("marketing-2", "marketing-2"),
        ("模型", "模型"),
    ] {
        let output = usage(of_team("a-1-1", team), &["-", "--by", "team", "--csv"]);
        assert!(output.out.lines().nth(1).unwrap().starts_with(&format!("{cell},1,0,")), "{team}: {output:?}");
    }
    let hostile = "a\x1b[2J\u{9b}\nTOTAL";
    let input = of_team("a-1-1", hostile) + &of_team("a-2-1", "TOTAL");
    let table = usage(&input, &["-", "--by", "team"]).out;
    let names: Vec<_> = table.lines().take(4).map(|row| row.split(' ').next().unwrap()).collect();
    assert_eq!(names, ["TEAM", "\"TOTAL\"", r"a\u{1b}[2J\u{9b}\nTOTAL", "TOTAL"]);
    let json = usage(&input, &["-", "--by", "team", "--json"]).out;
    assert!(json.is_ascii() && !json.contains('\x1b'), "{json}");
    assert_eq!(serde_json::from_str::<Value>(&json).unwrap()["rows"][1]["group"]["team"], hostile);
}

#[test]
fn mistakes_get_a_message_and_no_report() {
    let folder = Folder::new();
    let (gzip, missing, directory) = (folder.path("usage.1.gz"), folder.path("missing"), folder.path(""));
    fs::write(&gzip, b"\x1f\x8b\x08\0\0\0\0\0\0\x03\x03\0\0\0\0\0\0\0\0\0").unwrap();
    for (arguments, code, message) in [
        (&["-", "--by", "teams"][..], 64, "no record has the caller label `teams`. Choose from: key, team, model,"),
        (&["-", "--since", "26/12/2026"], 64, "--since: `26/12/2026` is not a time"),
        (&["-", "--since", "2026-12-26", "--until", "2026-12-26"], 64, "--until is not included"),
        (&["-", "--time-zone", "Berlin"], 64, "is not a time zone"),
        (&["-", "--csv", "--json"], 64, "cannot be used with"),
        (&["-", &gzip], 1, "usage.1.gz: it is compressed with gzip"),
        (&[&missing], 1, "missing: No such file"),
        (&[&directory], 1, "it is a directory"),
    ] {
        let output = usage(record("a-1-1", json!({})), arguments);
        assert!(output.code == code && output.out.is_empty() && output.err.contains(message), "{output:?}");
    }
    let output = usage(LOG_LINE, &["-", "--by", "team"]);
    assert!(output.code == 0 && output.err.contains("only if proxy.usage_log is set"), "{output:?}");
}

#[test]
fn closed_pipe_is_not_an_error() {
    let mut child = command(&["-"]).spawn().unwrap();
    drop(child.stdout.take());
    child.stdin.take().unwrap().write_all(mixed_records().as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), output.stderr), (Some(0), Vec::new()));
}

#[test]
fn peaks_count_each_attempt_once_when_it_was_sent() {
    let records = [
        (1, "23:01:30", 80_000, "reported", 100),
        (2, "23:00:20", 1_000, "reported", 50),
        (2, "23:00:20", 1_000, "reported", 50),
        (3, "23:00:30", 0, "refused", 0),
        (4, "22:59:59", 1_000, "cut", 120),
    ];
    let lines = records.map(|(id, time, took, outcome, tokens)| {
        let record = serde_json::json!({
            "id": format!("a-{id}-1"), "request_id": format!("a-{id}"), "time": format!("2026-12-26T{time}Z"),
            "sent_ms": 20_000, "duration_ms": 20_000 + took, "outcome": outcome, "charged_tokens": tokens, "cost_usd": tokens,
        });
        format!("{record}\n")
    });
    let folder = Folder::new();
    for text in [lines.concat(), lines.iter().rev().cloned().collect()] {
        let file = folder.write("records.jsonl", &text);
        for (length, zone, expected) in [
            ("1m", "UTC", ",2,150,150.000000"),
            ("1h", "+05:30", ",3,270,270.000000"),
            ("1d", "UTC", ",3,270,270.000000"),
            ("1d", "+01:00", ",2,150,150.000000"),
        ] {
            let report =
                crate::harness::quotum(&["usage", &file, "--csv", "--peak", length, "--tz", zone]).output().unwrap();
            let report = String::from_utf8(report.stdout).unwrap();
            assert!(report.trim_end().ends_with(expected), "{length} {zone}: {report}");
        }
    }
}

#[test]
fn rows_of_callers_have_the_peaks_that_their_limits_count() {
    let record = |id: u32, callers: &str| {
        format!(
            r#"{{"id":"a-{id}-1","request_id":"a-{id}","time":"2026-12-26T23:00:00Z","outcome":"reported","caller":{{"team":"red"}},"charged_tokens":570,"cost_usd":2{callers}}}"#
        )
    };
    let folder = Folder::new();
    let text = [record(1, r#","caller_charged_tokens":170,"caller_charged_usd":3"#), record(2, "")].join("\n");
    let file = folder.write("records.jsonl", &text);
    for (flags, expected) in [
        (["--by=model", "--csv"], ",2,1140,4.000000\n"),
        (["--by=team", "--csv"], ",2,1140,4.000000,740,5.000000\n"),
        (["--where=team=red", "--json"], r#""peak_caller_charged_tokens": 740"#),
        (["--by=team", "--wide"], "the deployment's count for 1 record "),
    ] {
        let report = crate::harness::quotum(&["usage", &file, "--peak=1m", flags[0], flags[1]]).output().unwrap();
        let report = String::from_utf8(report.stdout).unwrap();
        assert!(report.contains(expected), "{flags:?}: {report}");
    }
}
