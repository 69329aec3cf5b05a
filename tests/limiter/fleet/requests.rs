//! Generators of realistic LLM requests and the token usage of their responses.

use quotum::layer::{Call, Usage};

/// splitmix64 (Steele, Lea and Flood 2014).
#[derive(Debug)]
pub struct Rng(pub u64);

impl Rng {
    pub fn fraction(&mut self) -> f64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) >> 11) as f64 / (1_u64 << 53) as f64
    }

    pub fn between(&mut self, min: f64, max: f64) -> f64 {
        min + (max - min) * self.fraction()
    }

    /// Returns a log-normal sample. One sample in six exceeds `median * exp(spread)`.
    pub fn log_normal(&mut self, median: f64, spread: f64) -> f64 {
        let normal = (-2.0 * self.fraction().max(f64::MIN_POSITIVE).ln()).sqrt()
            * (std::f64::consts::TAU * self.fraction()).cos();
        median * (spread * normal).exp()
    }
}

/// A generated request and the tokens it will use.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    pub bytes: f64,
    pub max_tokens: Option<u64>,
    pub prompt: f64,
    pub output: f64,
}

pub fn even(rng: &mut Rng) -> Request {
    Request { bytes: 215.0, max_tokens: Some(300), prompt: 50.0, output: rng.between(50.0, 250.0) }
}

pub fn chat(rng: &mut Rng, median: f64) -> Request {
    let text = rng.log_normal(median, 1.0).min(8_000.0);
    let output = rng.log_normal(130.0, 1.0).min(4_096.0);
    Request { bytes: text * rng.between(3.0, 5.0) + 20.0, max_tokens: Some(4_096), prompt: text + 8.0, output }
}

/// Returns a request without `max_tokens`. Prompts and outputs have the medians (1,020 and 129) and 99th percentiles
/// (4,142 and 601) of the conversations in the Azure LLM Inference Dataset 2023 (Microsoft, CC BY 4.0).
pub fn conversation(rng: &mut Rng) -> Request {
    let (prompt, output) = (rng.log_normal(1_020.0, 0.602), rng.log_normal(129.0, 0.661));
    Request { bytes: prompt * rng.between(3.6, 4.4), max_tokens: None, prompt, output }
}

pub fn agent(rng: &mut Rng) -> Request {
    let prompt = rng.between(15_000.0, 30_000.0);
    let output = if rng.fraction() < 0.9 { rng.log_normal(150.0, 0.7) } else { rng.log_normal(3_000.0, 0.7) };
    Request { bytes: prompt * rng.between(3.6, 4.2), max_tokens: Some(32_000), prompt, output: output.min(32_000.0) }
}

pub fn rarely_long(rng: &mut Rng) -> Request {
    let output = if rng.fraction() < 0.92 { 100.0 } else { 8_000.0 };
    Request { bytes: 400.0, max_tokens: Some(32_000), prompt: 100.0, output }
}

impl Request {
    pub fn call(&self) -> Call {
        let (model, body) = (String::new(), bytes::Bytes::new());
        Call { model, prompt: self.bytes as u64, cap: self.max_tokens, choices: 1, body, hide_usage: false }
    }

    pub fn usage(&self) -> Usage {
        let (prompt, completion) = (self.prompt as u64, self.output as u64);
        Usage { prompt, cached: 0, completion, total: prompt + completion }
    }
}

/// Returns a request whose prompt is tokenized, as for OpenAI models, so its upper bound is close to its actual size.
pub fn counted(rng: &mut Rng) -> Request {
    Request { bytes: 58.0, ..even(rng) }
}

/// Returns the response time in milliseconds: 1 s to the first token, then 20 ms per token.
pub fn duration_ms(request: &Request) -> f64 {
    1_000.0 + 20.0 * request.output
}
