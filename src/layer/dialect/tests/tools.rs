//! Tests of the search for tools and other models.

use serde_json::{Value, json};

use super::*;
use crate::layer::dialect::tools::{OtherModels, Tools, forbidden_tool_model};

fn tools(body: &Value) -> [u64; 3] {
    let Tools { own, small, hosted } = Tools::of(&request::fields(&body.to_string().into()).unwrap());
    [own, small, hosted]
}

fn forbidden(body: &str) -> Option<String> {
    forbidden_tool_model(&body.to_owned().into(), &Bulk::default(), &|model| model == "cheap")
}

fn inline(tool: &Value) -> Value {
    let block = json!({"type": "tool_addition", "tool": {"type": "tool_definition", "definition": tool}});
    json!({"messages": [{"role": "system", "content": [block]}]})
}

#[test]
fn a_tool_is_hosted_unless_it_is_known_not_to_be() {
    for (tool, expected) in [
        (json!({"type": "function", "function": {"name": "f"}}), [1, 0, 0]),
        (json!({"name": "f", "description": "d", "input_schema": {}, "strict": true}), [1, 0, 0]),
        (json!({"functionDeclarations": []}), [1, 0, 0]),
        (json!({"toolSpec": {"name": "f"}}), [1, 0, 0]),
        (json!({"type": "bash_20250124", "name": "bash"}), [0, 1, 0]),
        (json!({"type": "namespace", "tools": [{"type": "function"}, {"type": "new"}]}), [1, 1, 1]),
        (json!({"type": "bash_toolset_20290101"}), [0, 0, 1]),
        (json!({"type": "web_search"}), [0, 0, 1]),
        (json!({"functionDeclarations": [], "googleSearch": {}}), [0, 0, 1]),
        (json!({"type": 5}), [0, 0, 1]),
    ] {
        let in_item = json!({"input": [{"type": "additional_tools", "tools": [tool]}]});
        for body in [json!({"tools": [tool]}), json!({"toolConfig": {"tools": [tool]}}), in_item, inline(&tool)] {
            assert_eq!(tools(&body), expected, "{body}");
        }
    }
}

#[test]
fn a_model_is_found_wherever_a_tool_can_be_defined() {
    for tool in
        [json!({"type": "advisor_1", "model": "dear"}), json!({"type": "critic", "judge": {"model_id": "dear"}})]
    {
        let bodies = [json!({"Tools": [tool]}), json!({"input": [{"tools": [tool]}]}), inline(&tool)];
        let escaped = inline(&tool).to_string().replace(r#""definition""#, r#""d\u0065finition""#);
        for body in bodies.iter().map(Value::to_string).chain([escaped]) {
            assert_eq!(forbidden(&body).as_deref(), Some("dear"), "{body}");
        }
    }
}

#[test]
fn arguments_schemas_and_options_define_no_tool() {
    let lookalike = json!({"tools": [{"type": "advisor_1", "model": "dear"}]});
    for body in [
        json!({"messages": [{"content": [{"type": "tool_use", "input": lookalike}]}]}),
        json!({"messages": [{"content": lookalike.to_string()}]}),
        json!({"tools": [{"name": "f", "input_schema": lookalike}]}),
        json!({"tools": [{"type": "function", "parameters": lookalike}]}),
        json!({"metadata": lookalike, "response_format": lookalike}),
    ] {
        assert_eq!((tools(&body)[2], forbidden(&body.to_string())), (0, None), "{body}");
    }
}

#[test]
fn a_model_keeps_its_own_maximum_and_only_a_fallbacks_raises_the_requests() {
    let mut body = json!({"model": "m", "max_tokens": 200, "messages": [{}]});
    body["tools"] = json!([{"type": "advisor_1", "model": "a", "max_tokens": 9_000}]);
    body["fallbacks"] = json!([{"model": "b", "max_tokens": 8_000}, "c"]);

    let others = OtherModels::of(&body.to_string().into(), &Bulk::default());
    assert_eq!((others.names.concat().as_str(), others.max_tokens), ("abc", 9_000));
    assert_eq!(call(&AnthropicMessages, &body.to_string()).unwrap().cap, Some(8_000));
}
