//! Traces in CSV files, as logs and spreadsheets export them.
//!
//! Invariant: a file that can be read in two ways is rejected.

mod cells;
mod columns;

use std::io::Read;

use anyhow::{Context, Result, anyhow, ensure};
use csv::StringRecord;

/// The most lines of titles and comments before the header.
const MAX_TITLES: usize = 20;

#[derive(Debug)]
pub(super) struct Trace {
    /// Each request's time in seconds, input tokens and output tokens, in order of time.
    pub(super) rows: Vec<[f64; 3]>,
    /// A description of each column that these were read from.
    pub(super) columns: [String; 3],
}

/// Reads a trace. `named` has the columns that flags chose.
pub(super) fn read(bytes: &[u8], named: [Option<&str>; 3]) -> Result<Trace> {
    let records = records(bytes)?;
    let first_rows = || records.iter().take(MAX_TITLES + 1);
    let has_numbers = |record: &StringRecord| record.iter().filter(|cell| cells::starts_with_digit(cell)).count() >= 2;
    // The data starts after a header with known titles, or else at the first row that looks like numbers.
    let start = first_rows().position(|record| columns::is_header(record, named)).map(|header| header + 1);
    let start = start.or_else(|| first_rows().position(|record| record.len() >= 3 && has_numbers(record)));
    let (titles, records) = records.split_at(start.unwrap_or(records.len()));
    let first = records.first().context("it has no line with a time, input tokens and output tokens")?;

    let header = titles.last().filter(|record| record.iter().filter(|cell| !cell.is_empty()).count() >= 3);
    let width = first.len() - first.iter().rev().take_while(|cell| cell.is_empty()).count();
    let chosen =
        columns::choose(header, width, named).with_context(|| format!("line {}", line(header.unwrap_or(first))))?;
    let columns = chosen.map(|column| columns::describe(header, column));

    // The roles are 0 for the time, 1 for the input tokens and 2 for the output tokens.
    let cell = |row: usize, role: usize| records[row].get(chosen[role]).unwrap_or_default();
    let invalid = |row, role: usize, why: &str| {
        anyhow!("line {}, {}: `{:.40}` {why}", line(&records[row]), columns[role], cell(row, role))
    };

    let is_in_ms = header.and_then(|header| header.get(chosen[0])).is_some_and(columns::is_in_ms);
    let times = cells::times(&Vec::from_iter((0..records.len()).map(|row| cell(row, 0))), is_in_ms);
    let times = times.map_err(|row| invalid(row, 0, "is not a time. Write seconds, or dates in one format"))?;

    let tokens = |row, role| cells::tokens(cell(row, role)).map_err(|why| invalid(row, role, why));
    let rows = times.into_iter().enumerate().map(|(row, time)| Ok([time, tokens(row, 1)?, tokens(row, 2)?]));
    let mut rows = rows.collect::<Result<Vec<_>>>()?;
    rows.sort_by(|one, other| one[0].total_cmp(&other[0]));
    Ok(Trace { rows, columns })
}

fn line(record: &StringRecord) -> u64 {
    record.position().map_or(0, csv::Position::line)
}

/// Returns the lines that are not empty, split by the separator that gives most of the first ones three fields.
fn records(bytes: &[u8]) -> Result<Vec<StringRecord>> {
    let mut decoded = Vec::new();
    quotum::record_reader::utf8(bytes)?.read_to_end(&mut decoded)?;
    ensure!(!decoded.contains(&0), "it is not text. Save it as CSV");
    let text = String::from_utf8_lossy(&decoded).replace("\r\n", "\n").replace('\r', "\n");

    let split = |separator: u8| {
        let mut reader = csv::ReaderBuilder::new();
        reader.has_headers(false).flexible(true).trim(csv::Trim::All).delimiter(separator);
        reader.from_reader(text.as_bytes()).into_records().flatten().filter(|record| {
            let line = record.as_slice();
            !line.is_empty() && (!line.starts_with('#') || columns::is_header(record, [None; 3]))
        })
    };

    // The last of equals wins. Commas also occur in numbers and dates.
    let fitting = |separator: &u8| split(*separator).take(2 * MAX_TITLES).filter(|record| record.len() >= 3).count();
    let separator = b",|;\t".iter().copied().max_by_key(fitting).filter(|best| fitting(best) > 0);

    // The reader gives a record the position of any empty lines before it.
    let with_line = |mut record: StringRecord| {
        let mut at = record.position()?.clone();
        let skipped = text.get(at.byte() as usize..)?.lines().take_while(|line| line.is_empty());
        at.set_line(at.line() + skipped.count() as u64);
        record.set_position(Some(at));
        Some(record)
    };

    Ok(split(separator.unwrap_or(b' ')).filter_map(with_line).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_exports_are_read() {
        for text in [
            "TIMESTAMP,ContextTokens,GeneratedTokens\n1970-01-01 00:00:03.0000000,30,4\n1970-01-01 01:00:01+01:00,1200,2",
            "\u{feff}Output;\"Input\";time\r\n2;1.200;1,5\r\n;;\r\n4; 30;3,5\r\n",
            "# a comment\n1\t1200\t2\n3\t30\t4\n",
            "Export,2026-01-01,2026-02-01\n\nstartTime,endTime,input_cost,prompt_tokens,completion_tokens\n1,9,0.1,\"1,200\",2\n3,9,0.1,30.0,4",
            "time|status|cached_input_tokens|tokens_in|tokens_out\n1800000001000|200|0|1200|2\n1800000003000|200|0|30|4",
            "Usage\nZeit;Eingabe;Ausgabe\n31.12.2026 23:59:59;1200;2\n01.01.2027 00:00:01;30;4",
            "Date,Request tokens,Response tokens\n1/2/2026 11:59:59 PM,1200,2\n1/3/2026 12:00:01 AM,30,4",
            "Date,Request tokens,Response tokens\n02/01/26 23:59:59,1200,2\n03/01/26 00:00:01,30,4",
            "@timestamp,input,output\n\"Dec 9, 2026 @ 10:00:01.500\",1200,2\n\"Dec 9, 2026 @ 10:00:03.500\",30,4",
            "# time,output,input\n20260101100059,2,1200\n20260101100101,4,30",
            "time_ms,input,output\n0,1200,2\n2000,30,4",
            "10:00:01 1200 2\n10:00:03 30 4",
        ] {
            let utf16: Vec<u8> =
                "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
            for bytes in [text.as_bytes(), &utf16] {
                let rows = read(bytes, [None; 3]).expect(text).rows;
                assert_eq!(rows, [[rows[0][0], 1200.0, 2.0], [rows[0][0] + 2.0, 30.0, 4.0]], "{text}");
            }
        }
    }

    #[test]
    fn doubts_name_their_line_and_column_and_flags_resolve_them() {
        let two_inputs = "Title\ntime,input_tokens,prompt_tokens,output\n0,1,2,3";
        for (text, message) in [
            (two_inputs, "line 2: column 2 (input_tokens) and column 3 (prompt_tokens)"),
            ("time,input_cost,output_cost\n0,1,1", "--input-column"),
            ("time,max_tokens,output\n0,1,1", "--input-column"),
            ("0,200,1200,40", "--time-column"),
            ("time,input,output\r\n\r\n0,,1", "line 3, column 2 (input)"),
            ("0,1,1\n1,1,40.000", "line 2, column 3"),
            ("0,1,1\n1,0.003,1", "line 2, column 2"),
            ("0,1,1\n1,-1,1", "line 2, column 2"),
            ("0,1,1\n1,1,1e30", "line 2, column 3"),
            ("0,1,1\nnan,1,1", "line 2, column 1"),
        ] {
            let error = format!("{:#}", read(text.as_bytes(), [None; 3]).unwrap_err());
            assert!(error.contains(message), "{text}: {error}");
        }
        for name in ["Prompt_Tokens", "3"] {
            assert_eq!(read(two_inputs.as_bytes(), [None, Some(name), None]).unwrap().rows, [[0.0, 2.0, 3.0]]);
        }
    }

    proptest::proptest! {
        #[test]
        fn any_text_gives_an_error_or_sorted_rows(text in "(time,input,output\n)?([0-9.:/é\"# -]{0,9}[,;\n]){0,9}") {
            assert!(read(text.as_bytes(), [None; 3]).ok().is_none_or(|trace| trace.rows.is_sorted_by_key(|row| row[0])));
        }
    }
}
