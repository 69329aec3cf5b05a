//! The scorecard's traffic. docs/internals/scorecard.md describes it in words.

use std::ops::Range;

use crate::fleet::requests::{Request, Rng, agent, chat, conversation, even, rarely_long};
use crate::fleet::responses::Reply;

/// The measured seconds. Traffic before them only gives the pods a history.
pub(super) const MEASURED: Range<f64> = 0.0..240.0;
pub(super) const WARM_UP: Range<f64> = -60.0..0.0;
const ALWAYS: Range<f64> = WARM_UP.start..MEASURED.end;

/// The load of an overload, as a multiple of the limit. A limiter that admits everything scores this much.
const OVERLOAD: f64 = 4.0;

type Generator<'a> = &'a dyn Fn(&mut Rng) -> Request;

/// The requests of one run.
pub(super) struct Traffic<'a> {
    pub(super) rng: Rng,
    /// Returns the fraction of the limit that the provider counts for a request.
    pub(super) cost: &'a dyn Fn(&Request, Reply) -> f64,
    /// The reply to requests that are added from now on.
    pub(super) reply: Reply,
    /// Each request with its arrival time in seconds.
    pub(super) arrivals: Vec<(f64, Request, Reply)>,
}

impl Traffic<'_> {
    /// Adds requests worth `limits` times the limit, at random times within `seconds`.
    fn add(&mut self, mut limits: f64, seconds: Range<f64>, generate: Generator<'_>) -> &mut Self {
        while limits > 0.0 {
            let request = generate(&mut self.rng);
            limits -= (self.cost)(&request, self.reply);
            self.arrivals.push((self.rng.between(seconds.start, seconds.end), request, self.reply));
        }
        self
    }

    fn steady(&mut self, load: f64, seconds: Range<f64>, generate: Generator<'_>) -> &mut Self {
        let minutes = (seconds.start as i32..seconds.end as i32).step_by(60).map(f64::from);
        minutes.fold(self, |traffic, start| traffic.add(load, start..start + 60.0, generate))
    }

    fn burst(&mut self, limits: f64, at: f64, generate: Generator<'_>) -> &mut Self {
        self.add(limits, at..at + 2.0, generate)
    }

    fn every_minute(&mut self, limits: f64, generate: Generator<'_>) -> &mut Self {
        let starts = (5..MEASURED.end as i32).step_by(60).map(f64::from);
        starts.fold(self, |traffic, at| traffic.burst(limits, at, generate))
    }

    fn chats(&mut self, load: f64, max_tokens: Option<u64>) -> &mut Self {
        self.steady(load, ALWAYS, &|rng| Request { max_tokens, ..conversation(rng) })
    }

    /// Adds chats at 30% of the limit. The warm-up also has short ones, which make the history longer.
    fn background(&mut self, max_tokens: Option<u64>) -> &mut Self {
        self.add(0.4, WARM_UP.start..-15.0, &sized(300.0, 129.0, 0.66, max_tokens)).chats(0.3, max_tokens)
    }

    fn replying(&mut self, reply: Reply) -> &mut Self {
        self.reply = reply;
        self
    }
}

/// Returns a generator of requests with 4 bytes per prompt token, and log-normal outputs.
fn sized(prompt: f64, median: f64, spread: f64, max_tokens: Option<u64>) -> impl Fn(&mut Rng) -> Request {
    move |rng| {
        let output = rng.log_normal(median, spread).min(max_tokens.unwrap_or(32_000) as f64);
        Request { bytes: 4.0 * prompt, max_tokens, prompt, output }
    }
}

fn job(max_tokens: Option<u64>) -> impl Fn(&mut Rng) -> Request {
    sized(300.0, 3_000.0, 0.3, max_tokens)
}

fn document(prompt: f64, bytes_per_token: f64) -> impl Fn(&mut Rng) -> Request {
    move |rng| Request { bytes: bytes_per_token * prompt, ..sized(prompt, 150.0, 0.3, Some(1_000))(rng) }
}

/// A kind of traffic, and the limit in tokens a minute that it is run against unless a row has another.
#[derive(Clone, Copy)]
pub(super) struct Workload {
    pub(super) name: &'static str,
    pub(super) limit: u64,
    pub(super) traffic: for<'a, 'b> fn(&'a mut Traffic<'b>) -> &'a mut Traffic<'b>,
}

const fn workload(
    name: &'static str,
    limit: u64,
    traffic: for<'a, 'b> fn(&'a mut Traffic<'b>) -> &'a mut Traffic<'b>,
) -> Workload {
    Workload { name, limit, traffic }
}

pub(super) const JOB: Workload =
    workload("Chats, then a job", 450_000, |it| it.background(Some(8_192)).burst(OVERLOAD, 5.0, &job(Some(8_192))));

pub(super) const BATCH: Workload = workload("A batch of five limits, outputs of 200", 100_000, |it| {
    it.burst(5.0, 5.0, &sized(800.0, 200.0, 0.3, Some(1_000)))
});

pub(super) const LONG_BATCH: Workload =
    workload("A batch of five limits, outputs of 3,000", 450_000, |it| it.burst(5.0, 5.0, &job(Some(8_192))));

pub(super) const LATE_JOB: Workload = workload("Chats at 95%, then a job at second 56", 450_000, |it| {
    it.chats(0.95, Some(8_192)).burst(OVERLOAD, 56.0, &job(Some(8_192)))
});

pub(super) const COLD_JOB: Workload =
    workload("A job at new pods", 450_000, |it| it.burst(OVERLOAD, 5.0, &job(Some(32_000))));

pub(super) const DENSE_JOBS: Workload =
    workload("English documents, and a job at 2 bytes per token every minute", 450_000, |it| {
        it.steady(0.8, WARM_UP, &document(5_000.0, 4.5))
            .steady(0.3, MEASURED, &document(8_000.0, 4.5))
            .every_minute(OVERLOAD, &document(2_000.0, 2.0))
    });

pub(super) const CHATS: Workload = workload("Chats at 95%", 450_000, |it| it.chats(0.95, Some(16_384)));

pub(super) const CHAT_OVERLOAD: Workload = workload("Overload of chats", 450_000, |it| it.chats(OVERLOAD, Some(4_096)));

pub(super) const ONE_LONG: Workload = workload("Chats at 85% after three outputs of 20,000", 450_000, |it| {
    it.add(0.13, -180.0..-179.0, &sized(300.0, 20_000.0, 0.0, Some(32_000))).chats(0.85, Some(32_000))
});

pub(super) const SHORT_BURST: Workload = workload("Chats, then a burst of short responses that fits", 450_000, |it| {
    let short = sized(300.0, 150.0, 0.3, Some(16_384));
    it.steady(0.4, WARM_UP, &short).burst(0.6, 5.0, &short)
});

pub(super) const CACHED_AGENTS: Workload = workload("Cached coding agents at 50%", 450_000, |it| {
    it.replying(Reply::Stream { uncached: 20_000 })
        .steady(0.2, ALWAYS, &sized(20_000.0, 400.0, 0.3, Some(32_000)))
        .replying(Reply::Stream { uncached: 1_500 })
        .steady(0.3, ALWAYS, &sized(80_000.0, 400.0, 0.3, Some(32_000)))
});

/// Its rows make every response take 21 s.
pub(super) const SLOW: Workload = workload("Overload of 100 tokens in 21 s", 100_000, |it| {
    it.steady(OVERLOAD, ALWAYS, &sized(100.0, 100.0, 0.3, Some(4_096)))
});

pub(super) const FIRST_BURST: Workload =
    workload("Burst of varied chats at new pods", 100_000, |it| it.burst(OVERLOAD, 5.0, &|rng| chat(rng, 400.0)));

pub(super) const FIRST_UNCAPPED_BURST: Workload =
    workload("Burst of outputs of 1,000 at new pods, no `max_tokens`", 100_000, |it| {
        it.burst(OVERLOAD, 5.0, &sized(100.0, 1_000.0, 0.6, None))
    });

fn short_chat(max_tokens: Option<u64>) -> impl Fn(&mut Rng) -> Request {
    sized(100.0, 160.0, 0.6, max_tokens)
}

/// Traffic under a key's limit, in pairs: one that fits, and one that looks the same until its responses end.
pub(super) const OF_A_KEY: [Workload; 8] = [
    workload("Slow chats at 36%, no `max_tokens`", 100_000, |it| it.steady(0.36, MEASURED, &short_chat(None))),
    workload("Slow chats at 18%, then a job, no `max_tokens`", 100_000, |it| {
        it.steady(0.18, ALWAYS, &short_chat(None)).burst(OVERLOAD, 5.0, &job(None))
    }),
    workload("Slow chats at 70%, no `max_tokens`", 100_000, |it| it.steady(0.7, MEASURED, &short_chat(None))),
    workload("Slow chats at 55%, then a job, no `max_tokens`", 100_000, |it| {
        it.steady(0.55, ALWAYS, &short_chat(None)).burst(OVERLOAD, 5.0, &job(None))
    }),
    workload("100 short chats at once, no `max_tokens`", 100_000, |it| it.burst(0.3, 5.0, &short_chat(None))),
    workload("100 outputs of 3,000 at once, no `max_tokens`", 100_000, |it| it.burst(3.3, 5.0, &job(None))),
    workload("100 short chats at once", 100_000, |it| it.burst(0.3, 5.0, &short_chat(Some(4_096)))),
    workload("100 outputs of 3,000 at once", 100_000, |it| it.burst(3.3, 5.0, &job(Some(4_096)))),
];

/// In each minute of half an hour, tiny responses that prove as many long ones as they can.
pub(super) fn alternating<const OUTPUT: u32>() -> Workload {
    workload("Tiny and long responses in turn", 100_000, |it| {
        (0..30).map(|minute| 60.0 * f64::from(minute)).fold(it, |it, at| {
            it.add(0.03, at + 1.0..at + 3.0, &sized(5.0, 5.0, 0.0, None));
            it.add(f64::from(OUTPUT) / 500.0, at + 3.4..at + 3.6, &sized(5.0, OUTPUT.into(), 0.0, None))
        })
    })
}

pub(super) const LONG_EVERY_MINUTE: Workload =
    workload("Chats, and outputs of 9,000 every minute, no `max_tokens`", 200_000, |it| {
        it.background(None).every_minute(OVERLOAD, &sized(300.0, 9_000.0, 0.1, None))
    });

pub(super) const ONE_IN_TWELVE: Workload =
    workload("Overload at new pods: one output in twelve has 8,000, the rest 100", 100_000, |it| {
        it.steady(OVERLOAD, MEASURED, &rarely_long)
    });

pub(super) const TINY_PROMPTS: Workload = workload("Overload of tiny prompts, no `max_tokens`", 4_000, |it| {
    it.steady(OVERLOAD, ALWAYS, &sized(30.0, 130.0, 1.0, None))
});

pub(super) const SMALL_BURST: Workload =
    workload("Burst with `max_tokens: 300` at new pods", 10_000, |it| it.burst(OVERLOAD, 5.0, &even));

pub(super) const SMALL_UNCAPPED_BURST: Workload =
    workload("Burst of outputs of 150 at new pods, no `max_tokens`", 10_000, |it| {
        it.burst(OVERLOAD, 5.0, &|rng| Request { max_tokens: None, ..even(rng) })
    });

pub(super) const SHORT_EVERY_MINUTE: Workload =
    workload("Chats, and as many short outputs every minute, no `max_tokens`", 200_000, |it| {
        it.background(None).every_minute(OVERLOAD * 450.0 / 9_300.0, &sized(300.0, 150.0, 0.1, None))
    });

pub(super) const NONE_IN_TWELVE: Workload = workload("As many requests at new pods, all outputs 100", 100_000, |it| {
    it.steady(OVERLOAD * 200.0 / 832.0, MEASURED, &sized(100.0, 100.0, 0.0, Some(32_000)))
});

pub(super) const TINY_OUTPUTS: Workload =
    workload("As many tiny prompts with outputs of 20, no `max_tokens`", 4_000, |it| {
        it.steady(OVERLOAD * 50.0 / 244.0, ALWAYS, &sized(30.0, 20.0, 0.0, None))
    });

pub(super) const LONG_BURST: Workload = workload("Chats, then as large a burst with outputs of 8,000", 450_000, |it| {
    it.steady(0.4, WARM_UP, &sized(300.0, 150.0, 0.3, Some(16_384))).burst(
        11.0,
        5.0,
        &sized(300.0, 8_000.0, 0.0, Some(16_384)),
    )
});

pub(super) const LONG_COLD_JOB: Workload = workload("A job at new pods with outputs of 8,000", 450_000, |it| {
    it.burst(10.0, 5.0, &sized(300.0, 8_000.0, 0.0, Some(32_000)))
});

pub(super) const LONG_FIRST_BURST: Workload =
    workload("Burst of the same prompts with outputs of 4,000", 100_000, |it| {
        it.burst(20.0, 5.0, &|rng| Request { output: 4_000.0, ..chat(rng, 400.0) })
    });

pub(super) const EARLY_JOB: Workload = workload("A job just after new pods' first chats", 100_000, |it| {
    it.burst(0.2, 0.0, &sized(300.0, 129.0, 0.3, Some(8_192))).burst(OVERLOAD, 5.0, &job(Some(8_192)))
});

/// Its rows make a chat take 1 s and a long response 10 s, as `quotum verify` does.
pub(super) const VERIFY_JOB: Workload = workload("The `job` of `quotum verify`", 100_000, |it| {
    let [chat, long] = [62.0, 2_048.0].map(|output| sized(250.0, output, 0.3, Some(4_096)));
    it.add(0.5, WARM_UP, &chat).burst(1.5, 6.0, &long).add(1.5, 12.0..60.0, &long)
});

pub(super) const RARELY_LONG_CHATS: Workload =
    workload("Overload of chats, 0.5% with outputs of 12,000", 80_000, |it| {
        it.steady(OVERLOAD, ALWAYS, &|rng| {
            let chat = Request { max_tokens: Some(16_384), ..conversation(rng) };
            if rng.fraction() < 0.005 { Request { output: 12_000.0, ..chat } } else { chat }
        })
    });

pub(super) const REASONING_OVERLOAD: Workload = workload("Overload of reasoning", 450_000, |it| {
    it.steady(OVERLOAD, ALWAYS, &sized(500.0, 1_500.0, 1.0, Some(32_000)))
});

pub(super) const LONG_OVERLOAD: Workload = workload("Overload of outputs of 10,000", 450_000, |it| {
    it.steady(OVERLOAD, ALWAYS, &sized(300.0, 10_000.0, 0.1, Some(32_000)))
});

pub(super) const GENEROUS_BATCH: Workload =
    workload("A batch of five limits, outputs of 1,000, `max_tokens: 16384`", 450_000, |it| {
        it.burst(5.0, 5.0, &sized(300.0, 1_000.0, 0.3, Some(16_384)))
    });

pub(super) const CHANGING_BATCH: Workload = workload("A batch whose outputs turn from 200 to 3,000", 450_000, |it| {
    it.burst(1.2, 5.0, &sized(800.0, 200.0, 0.3, Some(8_192))).burst(OVERLOAD, 7.0, &job(Some(8_192)))
});

/// Traffic that becomes more expensive.
pub(super) const CHANGES: [Workload; 6] = [
    workload("Chats, then a job, no `max_tokens`", 450_000, |it| it.background(None).burst(OVERLOAD, 5.0, &job(None))),
    workload("Chats, and a job every minute", 450_000, |it| {
        it.background(Some(8_192)).every_minute(OVERLOAD, &job(Some(8_192)))
    }),
    workload("Chats, then a steady overload of a job's requests", 450_000, |it| {
        it.background(Some(8_192)).steady(OVERLOAD, MEASURED, &job(Some(8_192)))
    }),
    workload("Chats, then an overload with outputs ten times as long", 450_000, |it| {
        it.background(Some(16_384)).steady(OVERLOAD, MEASURED, &sized(1_020.0, 1_290.0, 0.66, Some(16_384)))
    }),
    workload("Chats, then outputs of 3,800 with `max_tokens: 4096`", 100_000, |it| {
        it.background(Some(4_096)).burst(10.0, 5.0, &sized(300.0, 3_800.0, 0.0, Some(4_096)))
    }),
    workload("Outputs of 50, then at once a burst of outputs of 2,000", 100_000, |it| {
        it.add(0.9, WARM_UP, &sized(100.0, 50.0, 0.0, Some(4_096))).burst(
            10.0,
            0.0,
            &sized(100.0, 2_000.0, 0.0, Some(4_096)),
        )
    }),
];

/// Responses whose lengths vary widely.
pub(super) const REASONING: [Workload; 3] = [
    workload("Overload of reasoning at new pods", 450_000, |it| {
        it.steady(OVERLOAD, MEASURED, &sized(500.0, 1_500.0, 1.0, Some(32_000)))
    }),
    workload("Overload of reasoning at new pods, no `max_tokens`", 450_000, |it| {
        it.steady(OVERLOAD, MEASURED, &sized(500.0, 1_500.0, 1.0, None))
    }),
    workload("Reasoning at 70%", 450_000, |it| it.steady(0.7, ALWAYS, &sized(500.0, 1_500.0, 1.0, Some(32_000)))),
];

/// Chats that fit, but whose usage is hard to know.
pub(super) const UNUSUAL_CHATS: [Workload; 3] = [
    workload("Chats at 95%, no `max_tokens`", 450_000, |it| it.chats(0.95, None)),
    workload("Chats at 70% without reported usage", 450_000, |it| {
        it.replying(Reply::WithoutUsage).chats(0.7, Some(32_000))
    }),
    workload("Chats at 80%, of which 20% disconnect", 450_000, |it| {
        it.chats(0.64, Some(16_384)).replying(Reply::Disconnect).chats(0.16, Some(16_384))
    }),
];

/// Overloads of other requests than chats.
pub(super) const OTHER_OVERLOADS: [Workload; 4] = [
    workload("Overload of coding agents", 100_000, |it| it.steady(OVERLOAD, ALWAYS, &agent)),
    workload("Overload of coding agents whose first event reports a prompt of 0", 450_000, |it| {
        it.replying(Reply::ZeroPrompt).steady(OVERLOAD, ALWAYS, &agent)
    }),
    workload("Overload of varied chats", 60_000, |it| it.steady(OVERLOAD, ALWAYS, &|rng| chat(rng, 400.0))),
    workload("Overload with `max_tokens: 300`", 10_000, |it| it.steady(OVERLOAD, ALWAYS, &even)),
];

pub(super) const DOCUMENTS: Workload = workload("Chats, then 20 documents of 25,000", 100_000, |it| {
    it.chats(0.2, Some(1_000)).burst(5.0, 5.0, &document(25_000.0, 4.0))
});

pub(super) const DOCUMENTS_AFTER_AGENTS: Workload = workload("Cached agents, then 20 such documents", 100_000, |it| {
    it.replying(Reply::Cached { uncached: 100 }).steady(0.5, ALWAYS, &sized(40_000.0, 400.0, 0.3, Some(32_000)));
    it.replying(Reply::Whole).burst(5.0, 5.0, &document(25_000.0, 4.0))
});

pub(super) const SCANS: Workload =
    workload("Chats, and 8 scans of 2 MB and 3,200 tokens every minute", 100_000, |it| {
        it.chats(0.2, Some(1_000)).replying(Reply::OfFile).every_minute(0.25, &document(3_200.0, 833.0))
    });

pub(super) const LONG_PDFS: Workload = workload("20 PDFs of 60,000 every minute, at new pods", 100_000, |it| {
    it.replying(Reply::OfFile).every_minute(12.0, &document(60_000.0, 44.0))
});

pub(super) const SYSTEM_DOCUMENTS: Workload =
    workload("Cached agents, then 20 such documents as system prompts", 100_000, |it| {
        it.replying(Reply::Cached { uncached: 100 }).steady(0.5, ALWAYS, &sized(40_000.0, 400.0, 0.3, Some(32_000)));
        it.replying(Reply::OfSystemPrompt).burst(5.0, 5.0, &document(25_000.0, 4.0))
    });

pub(super) const SHORT_PDFS: Workload =
    workload("Chats, and 8 PDFs of 2 MB and two pages every minute", 100_000, |it| {
        it.chats(0.2, Some(1_000)).replying(Reply::OfPdf).every_minute(0.25, &document(3_200.0, 833.0))
    });

pub(super) const TEXT_PDFS: Workload = workload("20 PDFs of 100 kB and 37 pages, at new pods", 100_000, |it| {
    it.replying(Reply::OfPdf).burst(12.0, 5.0, &document(60_000.0, 2.2))
});

pub(super) const DENSE_FILES: Workload = workload("20 such PDFs whose pages cannot be counted", 100_000, |it| {
    it.replying(Reply::OfFile).burst(12.0, 5.0, &document(60_000.0, 2.2))
});

pub(super) const WORD_FILES: Workload =
    workload("20 Word files of 60 kB and 25,000 tokens, at new pods", 100_000, |it| {
        it.replying(Reply::OfFile).burst(5.0, 5.0, &document(25_000.0, 3.2))
    });

/// These have more tokens than bytes.
pub(super) const SPARSE_PDFS: Workload = workload("PDFs of 8 kB and ten pages, at new pods", 100_000, |it| {
    it.replying(Reply::OfPdf).burst(OVERLOAD, 5.0, &document(16_000.0, 0.5))
});
