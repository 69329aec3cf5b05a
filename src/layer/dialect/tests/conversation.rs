//! Which text of a request counts as new, in every API.

use super::super::native::Operation;
use super::super::*;

/// Checks that exactly the texts `NEW` are new, and the texts `OLD` are not.
#[track_caller]
fn check(dialect: &dyn Dialect, fields: &str) {
    let text = |bytes| format!(r#""{}""#, "a".repeat(bytes));
    let body = format!(r#"{{"model":"m",{fields}}}"#).replace("NEW", &text(1_000)).replace("OLD", &text(10_000));
    let (_, prompt) = dialect.read(body.into()).unwrap();
    assert_eq!(prompt.new[0] as usize / 1_000, fields.matches("NEW").count(), "{fields}");
}

#[test]
fn everything_from_the_models_last_answered_turn_is_new() {
    for turns in [
        "user:NEW",
        "system:OLD user:NEW user:NEW",
        "user:NEW assistant:NEW",
        "user:NEW assistant:NEW developer:OLD",
        "user:OLD assistant:OLD user:OLD assistant:NEW tool:NEW tool:NEW",
        "user:OLD assistant:NEW user:NEW assistant:NEW",
        "human:OLD ai:OLD user:OLD",
    ] {
        let turns = turns.split(' ').filter_map(|it| it.split_once(':'));
        let list: Vec<_> = turns.map(|(role, text)| format!(r#"{{"content":{text},"role":"{role}"}}"#)).collect();
        let (list, tools) = (list.join(","), r#""tools":[{"description":OLD}]"#);
        check(&OpenAiChat, &format!(r#"{tools},"messages":[{list}]"#));
        check(&AnthropicMessages, &format!(r#"{tools},"system":OLD,"messages":[{list}]"#));
        check(&OpenAiResponses, &format!(r#"{tools},"instructions":OLD,"input":[{list}]"#));
        check(&Operation::Converse, &format!(r#""system":[{{"text":OLD}}],"messages":[{list}]"#));
        let list = list.replace("assistant", "model");
        check(&Operation::GenerateContent, &format!(r#""systemInstruction":{{"text":OLD}},"contents":[{list}]"#));
        check(&Operation::CreateInteraction, &format!(r#""system_instruction":OLD,"input":[{list}]"#));
    }
}

#[test]
fn a_cache_marker_is_found_wherever_a_request_can_have_one() {
    let marker = r#""cache_control":{"type":"ephemeral"}"#;
    let messages = r#""messages":[{"role":"user","content":"a"}]"#;
    let has_marker = |dialect: &dyn Dialect, fields: &str| {
        dialect.read(format!(r#"{{"model":"m",{fields}}}"#).into()).unwrap().1.has_cache_marker
    };
    for (fields, expected) in [
        (format!("{marker},{messages}"), true),
        (format!(r#""tools":[{{"name":"f",{marker}}}],{messages}"#), true),
        (format!(r#""messages":[{{"role":"user","content":[{{"type":"image","source":{{}},{marker}}}]}}]"#), true),
        (messages.to_owned(), false),
        (format!(r#""cache_control":null,{messages}"#), false),
        (r#""messages":[{"role":"user","content":[{"text":"cache_control","cache_control":null}]}]"#.to_owned(), false),
    ] {
        assert_eq!(
            [has_marker(&AnthropicMessages, &fields), has_marker(&OpenAiChat, &fields)],
            [expected; 2],
            "{fields}"
        );
    }
    assert!(has_marker(&AnthropicMessages, &format!(r#""system":[{{"text":"a",{marker}}}],{messages}"#)));
}

#[test]
fn a_tool_call_is_a_turn_of_the_model() {
    let call = r#"{"type":"function_call","name":"f"},{"type":"function_call_output","output":NEW}"#;
    check(&OpenAiResponses, &format!(r#""input":[{{"role":"user","content":OLD}},{call}]"#));
}

#[test]
fn a_prompt_without_turns_is_new_unless_its_structure_is_unknown() {
    let marked = r#"{"type":"text","text":NEW,"cache_control":{"type":"ephemeral"}}"#;
    check(&AnthropicMessages, &format!(r#""messages":[{{"role":"user","content":[{marked}]}}]"#));
    check(&OpenAiResponses, r#""input":NEW"#);
    check(&OpenAiCompletions, r#""prompt":NEW"#);
    check(&OpenAiEmbeddings, r#""input":[NEW,NEW]"#);
    check(&Operation::GenerateContent, r#""contents":[{"parts":[{"text":NEW}]}]"#);
    check(&Operation::EmbedContent, r#""content":{"parts":[{"text":NEW}]}"#);
    check(&Other::new("/rerank", "application/json"), r#""query":"q","documents":[NEW]"#);
    check(&Other::new("/new", "application/json"), r#""history":OLD"#);
}
