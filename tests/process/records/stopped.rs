//! Requests whose client leaves at a chosen point of the upstream's response.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};

use super::*;

const HEAD: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n";
const FINISH: &str = "data: {\"choices\":[{\"delta\":{\"content\":\"a\"},\"finish_reason\":\"stop\"}]}\n\n";
/// A request's record can appear just before its slot is released, so the next request needs a second slot.
const RULE: &str = "{ each: user, max_parallel_requests: 2, limits: [{ unit: usd, amount: 90, kind: year }] }";

fn with_upstream(fields: &str) -> (Fleet, TcpListener) {
    let upstream = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/v1", upstream.local_addr().unwrap());
    let deployment =
        format!("model: gpt-4o, upstream: '{url}', price: {{ input: 1, output: 10 }}, unlimited: true, {fields}");
    (start(1, "", &[&deployment], RULE), upstream)
}

fn accept(upstream: &TcpListener) -> TcpStream {
    upstream.set_nonblocking(true).unwrap();
    let mut accepted = None;
    until("the request reaches the upstream", || {
        accepted = upstream.accept().ok();
        accepted.is_some()
    });
    let (stream, _) = accepted.unwrap();
    stream.set_nonblocking(false).unwrap();
    stream
}

fn read_until(stream: &TcpStream, text: &str) {
    assert!(BufReader::new(stream).lines().any(|line| line.unwrap().contains(text)), "{text} did not arrive");
}

/// Sends a request with these fields, and returns the connections of the client and of the upstream.
fn connect((fleet, upstream): &(Fleet, TcpListener), path: &str, fields: &str) -> [TcpStream; 2] {
    let body =
        format!(r#"{{"model": "gpt-4o", "input": "a", "messages": [{{"role": "user", "content": "a"}}], {fields}}}"#);
    let client = send(fleet.pods[0].addr("proxy"), "POST", path, AS_ALICE, &body);
    let served = accept(upstream);
    read_until(&served, "POST");
    [client, served]
}

#[test]
fn a_stream_that_is_stopped_before_its_headers_costs_only_its_time() {
    let (auto, bound) = (with_upstream(""), with_upstream("reserve: bound"));
    for (pods, count, fields, costs_bound) in [
        (&auto, 1, r#""stream": true"#, false),
        (&auto, 2, r#""stream": false"#, true),
        (&auto, 3, r#""stream": true, "background": true"#, true),
        (&bound, 1, r#""stream": true"#, true),
    ] {
        let [client, _served] = connect(pods, "/v1/responses", &format!(r#""max_output_tokens": 100000, {fields}"#));
        drop(client);
        let record = records_in(&pods.0.folder, "records.jsonl", count).remove(count - 1);
        let dollars: f64 = record["caller_charged_usd"].as_str().unwrap().parse().unwrap();
        assert!(if costs_bound { dollars > 1.0 } else { dollars > 0.0 && dollars < 0.001 }, "{fields}: {record}");
    }
}

#[test]
fn a_finished_stream_that_stays_open_is_charged_the_usage_that_it_has_shown() {
    let pods = with_upstream("");
    let with_usage = FINISH.replace("]}", r#"],"usage":{"prompt_tokens":1,"completion_tokens":2}}"#);
    for (count, event, outcome) in [(1, FINISH, "cut"), (2, &with_usage, "reported")] {
        let [client, mut served] = connect(&pods, "/v1/chat/completions", r#""stream": true"#);
        write!(served, "{HEAD}{event}").unwrap();
        read_until(&client, "stop");
        drop(client);
        assert_eq!(summary(&records_in(&pods.0.folder, "records.jsonl", count)[count - 1], &["outcome"]), outcome);
    }
}

#[test]
fn the_usage_of_a_background_interactions_step_is_not_final() {
    let pods = with_upstream("");
    let [client, mut served] = connect(&pods, "/v1/interactions", r#""stream": true, "background": true"#);
    let usage = |output| json!({"total_input_tokens": 100, "total_output_tokens": output});
    let created = json!({"event_type": "interaction.created", "interaction": {"id": "a", "status": "in_progress"}});
    let text = json!({"event_type": "step.delta", "delta": {"text": "A plan."}});
    let step = json!({"event_type": "step.stop", "usage": usage(1)});
    write!(served, "{HEAD}data: {created}\n\ndata: {text}\n\ndata: {step}\n\n").unwrap();
    read_until(&client, "step.stop");
    drop(client);
    let (fleet, upstream) = pods;
    std::thread::spawn(move || {
        let mut poll = accept(&upstream);
        read_until(&poll, "GET");
        write!(poll, "HTTP/1.1 200 OK\r\n\r\n{}", json!({"status": "completed", "usage": usage(500)})).unwrap();
    });
    assert_eq!(records_in(&fleet.folder, "records.jsonl", 1)[0]["cost_usd"], "0.005100");
}
