//! Upper bound on the tokens of a prompt with any mix of text, images, audio and references.
//!
//! One parser serves all APIs, because no part type means different things in different APIs. Invariant: text counts
//! one token per byte, images and audio count with the bounds defined here, and unknown parts count as text.

use std::borrow::Cow;

use super::conversation::{self, Conversation, NewSizes, Role};
use super::fields::Fields;
use super::image::{Detail, ImageTokens, Images};
use super::inline::{Data, Evidence, Media, TextFiles, is_inline_image};
use super::json::{Text, Token, Tokens};
use super::pdf::Pdfs;
use super::text::{BOOL_BYTES, FLOAT_BYTES, INTEGER_BYTES};
use crate::layer::dialect::prompt_size::Sizes;

/// Minimum bytes of base64 per audio token. The lowest mp3 bit rate is 8 kbit/s, or 1,333 bytes of base64 per second,
/// which the densest tokenizer (Gemini's) turns into 32 tokens. The ratio is halved for safety.
pub(super) const AUDIO_BYTES_PER_TOKEN: u64 = 20;

/// Tokens assumed for content stored at the upstream: a file given by id or URL, or a stored item or conversation. Such
/// content has no upper bound, so this is a guess. The actual size is charged when the response reports it.
pub(super) const UNSEEN_TOKENS: u64 = 4_096;

/// The size of a prompt or part of one, by content kind. Not part of the public API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Prompt {
    /// Bytes of text, plus the tokens added by the template.
    pub(super) text: u64,
    /// The part of the text that is in unknown fields, which the model may not read.
    pub(in crate::layer) guessed_text: u64,
    /// The tokens assumed for the definitions of hosted tools.
    pub(super) guessed_tools: u64,
    /// A hash of the names of the fields whose cost is not known from their size, or 0 if there are none.
    pub(in crate::layer) fingerprint: u32,
    /// The least that is reserved as the upper bound, which leaves room for a chat template.
    pub(in crate::layer) floor: u16,
    /// Input given as token ids.
    pub(super) tokens: u64,
    /// Bytes of files and encrypted reasoning. Actual tokens are rarely more than 5% of this.
    pub(super) files: u64,
    /// The upper bound of audio, which is estimated like files.
    pub(super) audio: u64,
    /// Those of the files whose pages have been counted.
    pub(in crate::layer) pdfs: Pdfs,
    /// Those of the files that are text.
    pub(super) text_files: TextFiles,
    pub(in crate::layer) images: Images,
    /// Number of parts whose content is stored at the upstream.
    pub(super) unseen: u32,
    /// Tokens that are included in the upper bound but that the prompt probably does not use.
    pub(super) spare: u64,
    /// The part of all this that the provider's cache is unlikely to have.
    pub(in crate::layer) new: NewSizes,
    /// Number of inputs that each fit the model's context window, as in a batch of embeddings. 0 if that is unknown.
    pub(in crate::layer) inputs: u32,
    /// Whether the request has hosted tools, such as web search, whose results are added to the prompt.
    pub(in crate::layer) searches: bool,
    /// Whether the request sets `stream`, and does not run in the background.
    pub(in crate::layer) is_stream: bool,
    /// Whether the request asks for Anthropic's fast mode or OpenAI's flex tier, which have their own limits.
    pub(in crate::layer) has_own_tier: bool,
    /// Whether the response is a stream whose first event reports the prompt's tokens.
    pub(crate) is_reported_early: bool,
    /// Whether it contains a compaction summary that replaces all earlier messages.
    pub(super) is_compacted: bool,
    /// Whether the request has a `cache_control` anywhere.
    pub(in crate::layer) has_cache_marker: bool,
    /// Whether a part sets `citations`, for which providers add instructions.
    pub(super) has_citations: bool,
    /// Whether the request has fields that only LiteLLM understands.
    pub(super) has_litellm_fields: bool,
}

impl Prompt {
    /// Returns a prompt with this many bytes of text.
    pub fn text(text: u64) -> Self {
        Self { text, ..Self::default() }
    }

    /// Returns the prompt of an input that is a plain string. LiteLLM takes a data URL there for a file.
    pub(super) fn of_input(input: Text<'_>) -> Option<Self> {
        let text = Self::text(input.length? as u64);
        if input.prefix("data:".len()) != "data:" {
            return Some(text);
        }

        let Data { evidence, pdfs, text_file } = Data::read(input);
        Some(if evidence.media().is_some() { Self { pdfs, text_files: text_file, ..text }.packed(1) } else { text })
    }

    /// Like [`Prompt::of_input`], for an embedding model. Those that accept a data URL take it for what it holds.
    pub(super) fn of_embedded(input: Text<'_>) -> Option<Self> {
        let prompt = Self::of_input(input)?;
        let media = if prompt.files > 0 { Data::read(input).evidence.media() } else { None };
        Some(media.map_or(prompt, |media| prompt.of_media(media)))
    }

    /// Returns an upper bound on the prompt's tokens for a model.
    pub(super) fn bound(self, model: &str) -> u64 {
        let rule = self.image_rule(model);
        let images = self.images.tokens(rule).saturating_add(self.pdfs.allowance(rule));
        let all = [self.text, self.tokens, self.files, self.audio, images, self.guessed_content(), self.spare];
        all.into_iter().fold(0, u64::saturating_add)
    }

    /// Returns the tokens that the bound assumes for content which is not in the request.
    pub(in crate::layer) fn guessed_content(&self) -> u64 {
        self.unseen_tokens().saturating_add(self.guessed_tools)
    }

    /// Returns the part of [`Prompt::guessed_content`] that is for hosted tools.
    pub(in crate::layer) fn guessed_for_tools(&self) -> u64 {
        self.guessed_content() - u64::from(self.unseen) * UNSEEN_TOKENS
    }

    fn unseen_tokens(&self) -> u64 {
        (u64::from(self.unseen) + u64::from(self.searches)) * UNSEEN_TOKENS
    }

    /// Returns the model's image token rule, skipping the lookup if the prompt has neither images nor pages.
    pub(in crate::layer) fn image_rule(&self, model: &str) -> ImageTokens {
        let is_needed = self.images != Images::NONE || self.pdfs.pages > 0;
        if is_needed { ImageTokens::of(model) } else { ImageTokens::default() }
    }

    /// Returns the size of each content kind except images, which depend on the model.
    pub(in crate::layer) fn sizes(&self) -> Sizes {
        let text = self.text.saturating_add(self.text_in_files());
        let files = self.files.saturating_sub(self.text_files.encoded).saturating_add(self.audio);
        Sizes { tokens: self.tokens, of: [text, 0, files, self.unseen_tokens()] }
    }

    /// Returns the size of the files that are text. They are estimated like any other text.
    pub(in crate::layer) fn text_in_files(&self) -> u64 {
        // A string that looks like such a file is none in a part of another type.
        self.text_files.size.min(self.files.saturating_mul(2))
    }

    /// Returns the sum of two parts.
    #[inline]
    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            text: self.text.saturating_add(other.text),
            guessed_text: self.guessed_text.saturating_add(other.guessed_text),
            guessed_tools: self.guessed_tools.saturating_add(other.guessed_tools),
            fingerprint: self.fingerprint ^ other.fingerprint,
            floor: self.floor.max(other.floor),
            audio: self.audio.saturating_add(other.audio),
            tokens: self.tokens.saturating_add(other.tokens),
            files: self.files.saturating_add(other.files),
            pdfs: self.pdfs.plus(other.pdfs),
            text_files: self.text_files.plus(other.text_files),
            images: self.images.plus(other.images),
            unseen: self.unseen.saturating_add(other.unseen),
            spare: self.spare.saturating_add(other.spare),
            new: conversation::sum(self.new, other.new),
            inputs: self.inputs.max(other.inputs),
            searches: self.searches | other.searches,
            is_stream: self.is_stream | other.is_stream,
            has_own_tier: self.has_own_tier | other.has_own_tier,
            is_reported_early: self.is_reported_early | other.is_reported_early,
            is_compacted: self.is_compacted | other.is_compacted,
            has_cache_marker: self.has_cache_marker | other.has_cache_marker,
            has_citations: self.has_citations | other.has_citations,
            has_litellm_fields: self.has_litellm_fields | other.has_litellm_fields,
        }
    }

    /// Records whether the request asks for a stream, and for a tier with its own limits.
    pub(super) fn noting_delivery(self, fields: &Fields<'_>) -> Self {
        let is_stream = fields.get("stream").is_some_and(|value| value.get() == "true")
            && fields.get("background").is_none_or(|value| value.get() == "false");

        let word = |name| fields.get(name).and_then(|value| Text::of(value.get())).map(Text::word).unwrap_or_default();
        // Google accepts both names, and protobuf's spelling of the value.
        let is_flex = |name| word(name).trim_start_matches("SERVICE_TIER_").eq_ignore_ascii_case("flex");
        let has_own_tier = word("speed") == "fast" || is_flex("service_tier") || is_flex("serviceTier");
        Self { is_stream, has_own_tier, ..self }
    }

    /// Records a `cache_control` at the top of the request or in its tools. Those in messages are found as they are read.
    pub(super) fn noting_cache_markers(self, fields: &Fields<'_>) -> Self {
        let is_in_tools = || fields.get("tools").is_some_and(|tools| tools.get().contains(r#""cache_control""#));
        let has_cache_marker = self.has_cache_marker || fields.get("cache_control").is_some() || is_in_tools();
        Self { has_cache_marker, ..self }
    }

    /// Marks all of the content as unlikely to be cached.
    pub(super) fn all_new(self) -> Self {
        let images = if self.images == Images::NONE { 0 } else { self.images.usual_tokens(ImageTokens::default()) };
        let [text, _, files, _] = self.sizes().of;
        let sizes = [text, images, self.pdfs.size_of_files(files), u64::from(self.unseen) * UNSEEN_TOKENS];
        Self { new: sizes.map(|size| u32::try_from(size).unwrap_or(u32::MAX)), ..self }
    }

    pub(super) fn with_inputs(self, inputs: u64) -> Self {
        Self { inputs: u32::try_from(inputs).unwrap_or(0), ..self }
    }

    /// Marks the text as ignored by the upstream. It still counts towards the upper bound, but not the estimate.
    pub(super) fn skipped(self) -> Self {
        Self { text: 0, spare: self.spare.saturating_add(self.text), ..self }
    }

    /// Reclassifies the text as file data with at least `bytes_per_token` bytes per token.
    pub(super) fn packed(self, bytes_per_token: u64) -> Self {
        Self { text: 0, files: self.files.saturating_add(self.text.div_ceil(bytes_per_token)), ..self }
    }

    /// Reclassifies all of it as data of this kind.
    fn of_media(self, media: Media) -> Self {
        match media {
            Media::Image => Self { images: Images::one(Detail::Auto), ..Self::default() },
            // Parts of it may already count as files.
            Media::Audio => {
                let added = self.packed(1).files.div_ceil(AUDIO_BYTES_PER_TOKEN);
                Self { audio: self.audio.saturating_add(added), ..Self::default() }
            }
            // A video has no upper bound, whether it is inline or referenced.
            Media::Video => self.packed(1).with_unseen(),
            Media::File => self.packed(1),
        }
    }

    fn with_unseen(self) -> Self {
        Self { unseen: self.unseen.max(1), ..self }
    }
}

/// Accumulator for the fields of one JSON object in the prompt. They are classified at the end, because `type` may come
/// last.
#[derive(Default)]
struct Part<'a> {
    kind: Cow<'a, str>,
    role: Option<Role>,
    /// The [`PAYLOAD`] fields counted as text. Depending on `kind`, they are reclassified.
    payload: Prompt,
    others: Prompt,
    refers: bool,
    has_url: bool,
    has_uri: bool,
    /// See [`Parsed::syntax`].
    syntax: u64,
    /// An image's `detail`, which may be next to the image or next to its URL.
    detail: Option<Detail>,
    /// Whether the object has a MIME type or a `source`, as Gemini's `inlineData` and Bedrock's media blocks do.
    is_media_block: bool,
    /// Whether one of its own [`PAYLOAD`] fields is a string.
    has_data: bool,
    evidence: Evidence,
    /// Whether the object is inside one of the [`CALL_FIELDS`], where the model reads even a file as text.
    is_in_call: bool,
}

impl<'a> Part<'a> {
    /// Adds one field of the object, and notes what it says about the kind of content.
    fn add(&mut self, name: &str, value: Parsed<'a>) {
        let Parsed { mut prompt, word, detail, is_media_block, evidence, mut syntax, .. } = value;
        if let Some(word) = word {
            let Data { pdfs, text_file, .. } = self.add_string(name, word);
            prompt.pdfs = pdfs;
            prompt.text_files = text_file;
            prompt = self.media_in_string(name, word).map_or(prompt, |media| prompt.of_media(media));
        }

        match name {
            // In tool arguments, `type` may be any JSON value.
            "type" => self.kind = word.map(Text::word).unwrap_or_default(),
            "role" => self.role = word.map(|word| Role::named(&word.word())),
            "detail" => self.detail = word.and_then(|word| Detail::of(&word.word())).or(self.detail),
            "citations" => prompt.has_citations = true,
            "image_url" | "audio_url" => {
                self.detail = self.detail.or(detail);
                self.evidence = evidence.plus(self.evidence);
            }
            "source" => {
                self.is_media_block = true;
                self.evidence = evidence.plus(self.evidence);
            }
            "mimeType" | "mime_type" => self.is_media_block = word.is_some(),
            // A value without any text, such as `null`, is no marker.
            "cache_control" => prompt.has_cache_marker = prompt.text > 0,
            "inlineData" | "inline_data" if is_media_block => {
                prompt = prompt.of_media(evidence.media().unwrap_or(Media::File));
            }
            "image" | "audio" | "video" | "document" if is_media_block => prompt = prompt.of_media(Media::of(name)),
            _ if CALL_FIELDS.contains(&name) || matches!(name, "definition" | "tools") => {
                prompt = prompt.plus(Prompt::text(syntax));
                syntax = 0;
            }
            _ => {}
        }

        self.syntax += syntax;
        self.add_prompt(name, Prompt { is_compacted: prompt.is_compacted && name == "content", ..prompt });
    }

    /// Notes what a string says about the object's data, and returns what is known of it as a file.
    fn add_string(&mut self, name: &str, string: Text<'a>) -> Data {
        if MIME_TYPES.contains(&name) {
            self.evidence = self.evidence.plus(Evidence::of_mime_type(string));
        } else if PAYLOAD.contains(&name) || name == "file_data" {
            let data = Data::read(string);
            self.evidence = self.evidence.plus(data.evidence);
            self.has_data = true;
            return data;
        }
        Data::default()
    }

    /// Returns the kind of media that a string holds, if the string alone shows that.
    fn media_in_string(&self, name: &str, string: Text<'a>) -> Option<Media> {
        if self.is_in_call {
            None
        } else if name == "image" {
            is_inline_image(string).then_some(Media::Image)
        } else if string.starts_with("data:") && !TEXT_FIELDS.contains(&name) && !CALL_FIELDS.contains(&name) {
            Data::read(string).evidence.media().filter(|media| *media == Media::Audio)
        } else {
            None
        }
    }

    fn add_prompt(&mut self, name: &str, value: Prompt) {
        self.refers |= matches!(name, "file_id" | "file_url" | "fileUri" | "file_uri" | "s3Location");
        self.has_url |= name == "url";
        self.has_uri |= name == "uri";

        if PAYLOAD.contains(&name) {
            self.payload = self.payload.plus(value);
        } else if PACKED.contains(&name) {
            self.others = self.others.plus(value.packed(1));
        } else {
            self.others = self.others.plus(value);
        }
    }

    fn is_inline_audio(&self) -> bool {
        let is_inline = self.has_data && !self.refers && !self.evidence.is_link && !self.is_in_call;
        is_inline && self.evidence.media() == Some(Media::Audio)
    }

    /// Returns the size of the whole object, now that its `type` shows what the payload is.
    fn prompt(self) -> Prompt {
        let Evidence { is_inline, is_link, .. } = self.evidence;
        let payload = match &*self.kind {
            "image_url" | "input_image" | "image" | "computer_screenshot" => match self.evidence.media() {
                None | Some(Media::Image) => {
                    Prompt { images: Images::one(self.detail.unwrap_or_default()), ..Prompt::default() }
                }
                Some(_) if is_link => self.payload.with_unseen(),
                Some(media) => self.payload.of_media(media),
            },
            // These two are parts of Gemini's Interactions API.
            "audio" | "document" if self.has_uri && !is_inline => self.payload.with_unseen(),
            "file" | "media" | "document_url" | "audio_url" if is_link => self.payload.with_unseen(),
            // This one is LangChain's.
            "media" if self.has_data => self.payload.of_media(self.evidence.media().unwrap_or(Media::File)),
            kind if self.is_inline_audio() && kind != "text" => self.payload.of_media(Media::Audio),
            "document" | "file" if self.has_data && !self.refers => self.payload.packed(1),
            "input_audio" | "audio" => self.payload.of_media(Media::Audio),
            "base64" | "redacted_thinking" | "audio_url" => self.payload.packed(1),
            "video_url" | "input_video" | "video" | "item_reference" => self.payload.of_media(Media::Video),
            "image_generation_call" => return self.payload.plus(self.others).packed(1),
            "compaction" => return Prompt { is_compacted: true, ..self.payload.plus(self.others) },
            _ if is_inline => self.payload.packed(1),
            // This is a document's `source`. An image's `source` is covered by the image case above.
            "url" if self.has_url => self.payload.with_unseen(),
            _ if self.refers => Prompt { unseen: self.payload.unseen.saturating_add(1), ..self.payload },
            _ => self.payload,
        };

        payload.plus(self.others)
    }
}

/// Fields that hold the image, audio or file of a part with such a type.
const PAYLOAD: [&str; 19] = [
    "audio",
    "audio_url",
    "base64",
    "bytes",
    "data",
    "document_url",
    "file",
    "fileUri",
    "file_id",
    "file_uri",
    "file_url",
    "image_url",
    "input_audio",
    "input_video",
    "source",
    "uri",
    "url",
    "video_base64",
    "video_url",
];

/// The fields that can hold the MIME type of that data. LiteLLM prefers them to the type in a data URL.
const MIME_TYPES: [&str; 5] = ["content_type", "format", "media_type", "mimeType", "mime_type"];

/// The fields that hold a file or encrypted reasoning, whatever the part's type.
const PACKED: [&str; 9] = [
    "base64String",
    "bytesBase64Encoded",
    "file_data",
    "encrypted_content",
    "encrypted_index",
    "signature",
    "thought_signature",
    "thoughtSignature",
    "redactedContent",
];

/// The fields that hold a tool's arguments or result as JSON. The model reads that with its keys and punctuation.
pub(super) const CALL_FIELDS: [&str; 6] = ["args", "arguments", "input", "json", "response", "result"];

/// The fields whose string the model reads as text, even if it is a data URL.
const TEXT_FIELDS: [&str; 9] = ["content", "context", "name", "output", "prompt", "query", "text", "thinking", "title"];

/// The quotes and the separator of a key or a value.
const PUNCTUATION_BYTES: u64 = 3;

/// Maximum nesting depth, which bounds stack usage.
const MAX_DEPTH: usize = 127;

impl Prompt {
    /// Reads any JSON value. Returns `None` if it is nested too deeply or is not valid Unicode.
    pub(super) fn parse(json: &str) -> Option<Self> {
        Parsed::parse(json).map(|seen| seen.prompt)
    }

    /// Parses a request's top-level fields as a single part.
    pub(super) fn of_fields(fields: &Fields<'_>) -> Option<Self> {
        let mut part = Part::default();
        for (name, value) in fields.values() {
            part.add(name, Parsed { syntax: 0, ..Parsed::parse(value.get())? });
        }
        Some(part.prompt())
    }

    /// Passes each element of an array of messages to `add`. Returns their number, and the size of their new content.
    pub(super) fn each_message(json: &str, mut add: impl FnMut(Self)) -> Option<(u64, NewSizes)> {
        let mut tokens = Tokens::new(json);
        if tokens.next()? != Token::Array {
            return None;
        }

        let mut conversation = Conversation::default();
        let mut count = 0;
        loop {
            let Parsed { prompt, role, .. } = match tokens.next()? {
                Token::End => return Some((count, conversation.new_sizes())),
                first => Parsed::read(first, &mut tokens, 1, false)?,
            };

            conversation.add(role, prompt.all_new().new);
            add(prompt);
            count += 1;
        }
    }

    /// Returns the total size and the number of the messages in an array. `added` is the template's overhead per
    /// message.
    pub(super) fn of_messages(json: &str, added: u64) -> Option<(Self, u64)> {
        let mut sum = Self::default();
        let (count, new) = Self::each_message(json, |message| sum = sum.plus(message))?;
        Some((sum.plus(Self { new, ..Self::text(count * added) }), count))
    }
}

/// The result of parsing a JSON value.
#[derive(Default)]
struct Parsed<'a> {
    prompt: Prompt,
    /// The value, if it is a string. It may be the value of a `type` field.
    word: Option<Text<'a>>,
    /// The `detail` field, if the value is an image object.
    detail: Option<Detail>,
    /// See [`Part::is_media_block`].
    is_media_block: bool,
    evidence: Evidence,
    /// The author, if the value is a message.
    role: Role,
    /// The bytes of keys, nulls and punctuation, which `prompt` leaves out.
    syntax: u64,
}

impl<'a> Parsed<'a> {
    fn text(bytes: u64) -> Self {
        Self { prompt: Prompt::text(bytes), ..Self::default() }
    }

    fn parse(json: &'a str) -> Option<Self> {
        let mut tokens = Tokens::new(json);
        Self::read(tokens.next()?, &mut tokens, 0, false)
    }

    /// Reads the value that begins with `first`, inside `depth` arrays and objects. See [`Part::is_in_call`].
    fn read(first: Token<'a>, tokens: &mut Tokens<'a>, depth: usize, is_in_call: bool) -> Option<Self> {
        Some(match first {
            Token::Text(text) => Self { word: Some(text), ..Self::text(text.length? as u64) },
            Token::Word("null") => Self { syntax: "null".len() as u64, ..Self::default() },
            // In tool definitions, numbers and booleans reach the model as text.
            Token::Word("true" | "false") => Self::text(BOOL_BYTES),
            Token::Word(number) if number.parse::<u64>().is_ok() || number.parse::<i64>().is_ok() => {
                Self::text(INTEGER_BYTES)
            }
            Token::Word(_) => Self::text(FLOAT_BYTES),
            Token::End => return None,
            Token::Array | Token::Object if depth == MAX_DEPTH => return None,
            Token::Array => {
                let mut prompt = Prompt::default();
                let mut syntax = 0;
                while let Some(first) = tokens.next().filter(|token| !matches!(token, Token::End)) {
                    let element = Self::read(first, tokens, depth + 1, is_in_call)?;
                    prompt = prompt.plus(element.prompt);
                    syntax += element.syntax + PUNCTUATION_BYTES;
                }
                Self { prompt, syntax, ..Self::default() }
            }
            Token::Object => {
                let mut part = Part { is_in_call, ..Part::default() };
                while let Some(Token::Text(name)) = tokens.next() {
                    part.syntax += name.length? as u64 + 2 * PUNCTUATION_BYTES;
                    let name = name.word();
                    let is_in_call = is_in_call || CALL_FIELDS.contains(&&*name);
                    part.add(&name, Self::read(tokens.next()?, tokens, depth + 1, is_in_call)?);
                }

                let Part { detail, is_media_block, evidence, syntax, .. } = part;
                let role = part.role.unwrap_or_else(|| Role::of_type(&part.kind));
                Self { detail, is_media_block, evidence, role, syntax, prompt: part.prompt(), word: None }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens(text: &str) -> u64 {
        Prompt::parse(text).unwrap().bound("gpt-4o")
    }

    #[test]
    fn text_counts_its_decoded_bytes() {
        assert_eq!(tokens(r#"[{"content":"h\u00e9","parts":[{"text":"abc"}]}, null]"#), 3 + 3);
    }

    #[test]
    fn image_tokens_do_not_depend_on_encoded_size() {
        let data = "A".repeat(100_000);
        for (kind, image) in [
            ("image_url", format!(r#"{{"type":"image_url","image_url":{{"url":"data:image/png;base64,{data}"}}}}"#)),
            ("input_image", format!(r#"{{"image_url":"data:{data}","type":"input_image"}}"#)),
            ("image", format!(r#"{{"type":"image","source":{{"type":"base64","media_type":"x","data":"{data}"}}}}"#)),
            ("image", r#"{"type":"image","source":{"type":"url","url":"https://h/i.png"}}"#.to_owned()),
            ("input_image", r#"{"type":"input_image","file_id":"file-1"}"#.to_owned()),
        ] {
            assert_eq!(tokens(&image), 1_445 + kind.len() as u64, "{kind}");
        }
        let image = r#"{"type":"image_url","image_url":{"url":"https://h/i.png"}}"#;
        let dear = Prompt::parse(image).unwrap().bound("gpt-4o-mini-2024-07-18");
        assert_eq!(dear, 48_169 + 9);
    }

    #[test]
    fn image_tokens_depend_on_detail() {
        let tokens = |text: &str| Prompt::parse(text).unwrap().bound("gpt-5.6-mini");
        for (detail, image) in [("low", 308), ("high", 3_000), ("original", 36_000), ("auto", 36_000), ("new", 36_000)]
        {
            let text = detail.len() as u64;
            let beside = format!(r#"{{"detail":"{detail}","image_url":"u","type":"input_image"}}"#);
            assert_eq!(tokens(&beside), image + 11 + text, "{beside}");
            let inside = format!(r#"{{"type":"image_url","image_url":{{"url":"u","detail":"{detail}"}}}}"#);
            assert_eq!(tokens(&inside), image + 9, "{inside}");
        }
    }

    #[test]
    fn text_beside_an_image_still_counts() {
        assert_eq!(tokens(r#"{"type":"image","source":{},"text":"abcde"}"#), 1_445 + 5 + 5);
    }

    #[test]
    fn the_flex_tier_is_found_in_every_spelling() {
        let bodies = [r#"{"service_tier":"flex"}"#, r#"{"serviceTier":"FLEX"}"#, r#"{"serviceTier":"standard"}"#];
        let found = bodies.map(|it| Prompt::default().noting_delivery(&Fields::parse(it).unwrap()).has_own_tier);
        assert_eq!(found, [true, true, false]);
    }

    #[test]
    fn audio_counts_with_its_length() {
        let audio =
            format!(r#"{{"type":"input_audio","input_audio":{{"data":"{}","format":"wav"}}}}"#, "A".repeat(1_997));
        assert_eq!(tokens(&audio), 100 + 11);
        let sourced = format!(r#"{{"type":"audio","source":{{"type":"base64","data":"{}"}}}}"#, "A".repeat(1_994));
        assert_eq!(tokens(&sourced), 100 + 5);
    }

    #[test]
    fn content_stored_upstream_counts_as_the_default_size() {
        for part in [
            r#"{"type":"file","file":{"file_id":""}}"#,
            r#"{"type":"document","source":{"type":"url","url":""}}"#,
            r#"{"type":"item_reference","id":""}"#,
            r#"{"type":"video_url","video_url":{"url":""}}"#,
        ] {
            assert!((UNSEEN_TOKENS..UNSEEN_TOKENS + 20).contains(&tokens(part)), "{part}: {}", tokens(part));
        }
        // An inline document counts one token per byte.
        assert!(tokens(r#"{"type":"file","file":{"file_data":"0123456789"}}"#) < 20);
    }

    #[test]
    fn non_string_type_counts_as_text() {
        assert_eq!(tokens(r#"{"type":{"deep":["abc"]},"x":"y"}"#), 4);
        let deep = format!("{}{}", r#"{"type":"#.repeat(100_000), "}".repeat(100_000));
        assert!(Prompt::parse(&deep).is_none());
    }
}
