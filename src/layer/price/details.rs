//! The parts of a request and its response that affect the cost but not the token count.
//!
//! They are read only for requests that have a price. A value that is missing or malformed counts as absent, so
//! that its tokens are charged at the ordinary rate.

use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;

use super::searches::Searches;
use super::tier::Tier;
use crate::layer::dialect::Bulk;

/// The service options of a request, and how many of its tokens are of each specially priced kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Details {
    pub(super) tier: Option<Tier>,
    /// The endpoint, if it has its own prices. They apply in every tier.
    pub(super) endpoint: Option<Tier>,
    pub(super) is_fast: bool,
    pub(super) is_us_only: bool,
    /// Whether the request may write to a cache for an hour or longer, and whether it may contain audio or video, or
    /// ask for audio.
    pub(super) may_cache_long: bool,
    pub(super) may_have_audio: bool,
    pub(super) cached: u64,
    /// All tokens written to the cache, including those of the next two fields.
    pub(super) written: u64,
    pub(super) written_1h: u64,
    pub(super) written_12h: u64,
    pub(super) audio_input: u64,
    pub(super) image_input: u64,
    pub(super) video_input: u64,
    /// The input that Google's tools have added.
    pub(super) tool_input: u64,
    pub(super) reasoning: u64,
    pub(super) audio_output: u64,
    pub(super) image_output: u64,
    pub(super) searches: Searches,
}

/// The options of a request.
#[derive(Deserialize)]
struct Request {
    service_tier: Option<Value>,
    #[serde(rename = "serviceTier")]
    native_tier: Option<Value>,
    speed: Option<Value>,
    inference_geo: Option<Value>,
}

impl Details {
    /// Reads the options in a request's body. The whole body is searched for long cache lifetimes and for audio only
    /// if they have their own prices.
    pub(super) fn of_request(body: &Bytes, bulk: &Bulk, prices_long_cache: bool, prices_audio: bool) -> Self {
        // These are the ends of JSON strings, which may be at any depth. Quotes within a prompt's text are escaped.
        let chunks = bulk.chunks(body.clone());
        let has = |end: &str| chunks.iter().any(|chunk| memchr::memmem::find(chunk, end.as_bytes()).is_some());
        // The escapes are those of `1`, `2` and `h`, which could hide a lifetime from this search.
        let may_cache_long =
            prices_long_cache && ["1h\"", "12h\"", "24h\"", "\\u0031", "\\u0032", "\\u0068"].into_iter().any(has);
        let may_have_audio =
            prices_audio && ["audio\"", "file\"", "_url\"", "\"audio/", "\"video/", "AUDIO\""].into_iter().any(has);

        let mut details = Self { may_cache_long, may_have_audio, ..Self::default() };
        if let Ok(request) = serde_json::from_slice::<Request>(body) {
            let tier = request.service_tier.or(request.native_tier);
            details.options(tier.as_ref(), request.speed.as_ref(), request.inference_geo.as_ref());
        }
        details
    }

    /// Reads two fields of a response. Their values replace the earlier ones.
    pub(super) fn read_response(&mut self, service_tier: &Value, usage: &Value) {
        self.options(Some(service_tier), None, None);
        self.options(usage.get("service_tier"), usage.get("speed"), usage.get("inference_geo"));
        if let Some(traffic) = usage["extra_properties"]["google"]["traffic_type"].as_str() {
            self.tier = Tier::of(traffic.trim_start_matches("ON_DEMAND_"));
        }

        self.tokens(usage);
        if usage.get("total_input_tokens").is_some() {
            self.read_interaction_usage(usage);
        }
    }

    fn read_interaction_usage(&mut self, usage: &Value) {
        let of = |list, modality| entry(&usage[list], "modality", modality)["tokens"].as_u64().unwrap_or(0);
        let uncached = |modality| {
            of("input_tokens_by_modality", modality).saturating_sub(of("cached_tokens_by_modality", modality))
        };

        self.tool_input = usage["total_tool_use_tokens"].as_u64().unwrap_or(0);
        self.audio_input = uncached("audio");
        self.image_input = uncached("image");
        self.video_input = uncached("video");
        self.audio_output = of("output_tokens_by_modality", "audio");
        self.image_output = of("output_tokens_by_modality", "image");
        self.cached = usage["total_cached_tokens"].as_u64().unwrap_or(0);
        self.reasoning = usage["total_thought_tokens"].as_u64().unwrap_or(0);
    }

    pub(super) fn read_gemini_usage(&mut self, usage: &Value) {
        let tier = usage["trafficType"].as_str().or(usage["serviceTier"].as_str());
        self.tier = tier.and_then(|tier| Tier::of(tier.trim_start_matches("ON_DEMAND_"))).or(self.tier);

        if usage.get("promptTokenCount").is_none() {
            return;
        }

        let of = |list, modality| entry(&usage[list], "modality", modality)["tokenCount"].as_u64().unwrap_or(0);
        // The Gemini API's embeddings use the second spelling.
        let input = |modality| of("promptTokensDetails", modality).max(of("promptTokenDetails", modality));
        let uncached = |modality| input(modality).saturating_sub(of("cacheTokensDetails", modality));

        self.tool_input = usage["toolUsePromptTokenCount"].as_u64().unwrap_or(0);
        self.audio_input = uncached("AUDIO");
        self.image_input = uncached("IMAGE");
        self.video_input = uncached("VIDEO");
        self.audio_output = of("candidatesTokensDetails", "AUDIO");
        self.image_output = of("candidatesTokensDetails", "IMAGE");
        self.cached = usage["cachedContentTokenCount"].as_u64().unwrap_or(0);
        self.reasoning = usage["thoughtsTokenCount"].as_u64().unwrap_or(0);
    }

    /// Applies the options that are given, each as a string or as an object with a `type`.
    fn options(&mut self, tier: Option<&Value>, speed: Option<&Value>, region: Option<&Value>) {
        fn name(option: Option<&Value>) -> Option<&str> {
            option?.get("type").or(option)?.as_str()
        }

        self.tier = name(tier).and_then(Tier::of).or(self.tier);
        self.is_fast = name(speed).map_or(self.is_fast, |speed| speed == "fast");
        self.is_us_only = name(region).map_or(self.is_us_only, |region| region.eq_ignore_ascii_case("us"));
    }

    /// Reads the tokens of each specially priced kind. Of several names for one count, the largest value applies.
    fn tokens(&mut self, usage: &Value) {
        let details =
            |names: [&str; 2]| names.iter().find_map(|name| usage.get(name).filter(|value| value.is_object()));
        let input = details(["prompt_tokens_details", "input_tokens_details"]).unwrap_or(&Value::Null);
        let output = details(["completion_tokens_details", "output_tokens_details"]).unwrap_or(&Value::Null);
        let by_time = usage.get("cache_creation").unwrap_or(&input["cache_creation_token_details"]);
        let set = |count: &mut u64, values: &[&Value]| {
            *count = values.iter().filter_map(|value| value.as_u64()).max().unwrap_or(*count);
        };

        set(
            &mut self.cached,
            &[
                &input["cached_tokens"],
                &usage["cache_read_input_tokens"],
                &usage["prompt_cache_hit_tokens"],
                &usage["cacheReadInputTokens"],
            ],
        );
        set(
            &mut self.written,
            &[
                &input["cache_write_tokens"],
                &input["cache_creation_tokens"],
                &usage["cache_creation_input_tokens"],
                &usage["cacheWriteInputTokens"],
            ],
        );
        set(
            &mut self.written_1h,
            &[&by_time["ephemeral_1h_input_tokens"], &entry(&usage["cacheDetails"], "ttl", "1h")["inputTokens"]],
        );
        set(
            &mut self.written_12h,
            &[&by_time["ephemeral_12h_input_tokens"], &input["cache_write_tokens_details"]["ttl_12h_tokens"]],
        );

        set(&mut self.audio_input, &[&input["audio_tokens"]]);
        set(&mut self.image_input, &[&input["image_tokens"]]);
        set(&mut self.video_input, &[&input["video_tokens"]]);
        set(&mut self.reasoning, &[&output["reasoning_tokens"]]);
        set(&mut self.audio_output, &[&output["audio_tokens"]]);
        set(&mut self.image_output, &[&output["image_tokens"]]);
    }
}

/// Returns the entry of a list whose `field` has this value, or null.
fn entry<'a>(list: &'a Value, field: &str, value: &str) -> &'a Value {
    list.as_array().and_then(|list| list.iter().find(|entry| entry[field] == value)).unwrap_or(&Value::Null)
}
