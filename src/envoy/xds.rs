//! Rules from a control plane, as Envoy Gateway has them: xDS, state of the world.
//!
//! Knows the protocol, and when to ask again. Must not know how a connection is secured. The invariant it keeps: rules with a mistake
//! change nothing, and the control plane is told why.

use std::sync::Arc;
use std::time::Duration;

use axum::BoxError;
use axum::body::{Bytes, HttpBody};
use axum::http::uri::PathAndQuery;
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use prost::Message;
use prost_types::Any;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use serde_json::Map;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::{Grpc, GrpcService};
use tonic_prost::ProstCodec;

use super::json;
use super::message::{DiscoveryAnswer, DiscoveryRequest, Node, Refusal, Rule as Told, RuleSet};
use super::service::Service;
use crate::config::envoy::Xds;
use crate::config::rules::{Level, Limit, Period, Rate, Rule, Rules};

const METHOD: &str = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";
const RULES: &str = "type.googleapis.com/ratelimit.config.ratelimit.v3.RateLimitConfig";

/// A control plane that is silent is asked for a sign of life so often, or a lost connection would keep old rules for ever.
const ALIVE_EVERY: Duration = Duration::from_secs(20);

/// Goes by the rules of a control plane, for as long as the pod runs. `secure` is asked at every connection, as certificates change.
pub(crate) async fn follow(
    service: Arc<Service>,
    from: Xds,
    merges: bool,
    secure: impl Fn() -> Result<ClientConfig, String>,
) {
    let mut version = String::new();
    let mut retries = 0;
    loop {
        let known = version.clone();
        let ended = match secure().and_then(|tls| client(&from, tls)) {
            Ok(client) => session(&service, (&from, merges), client, &mut version).await.map_err(|why| why.to_string()),
            Err(why) => Err(why),
        };
        if version != known {
            retries = 0;
        }
        let pause = super::backoff::delay(&from.client.backoff, retries);
        retries = retries.saturating_add(1);
        let why = ended.err().unwrap_or_else(|| "it ended the stream".into());
        tracing::warn!(event = "xds_lost", server = %from.server, %why, ?pause, "the control plane is asked again; the rules stay");
        tokio::time::sleep(pause).await;
    }
}

/// Returns how this service identifies itself to the control plane.
fn node(from: &Xds) -> Node {
    let metadata = from.client.metadata.iter().map(|(key, value)| (key.clone(), value.as_str().into()));
    Node { id: from.node.clone(), metadata: Some(json::to_struct(metadata.collect())) }
}

/// Returns a client for the control plane.
fn client(from: &Xds, tls: ClientConfig) -> Result<Client<HttpsConnector<HttpConnector>, tonic::body::Body>, String> {
    let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
    let connector = match from.name.clone() {
        Some(name) => {
            let name = ServerName::try_from(name).map_err(|error| error.to_string())?;
            connector.with_server_name_resolver(FixedServerNameResolver::new(name)).enable_http2().build()
        }
        None => connector.enable_http2().build(),
    };
    let mut builder = Client::builder(TokioExecutor::new());
    builder.timer(TokioTimer::new()).http2_only(true).http2_keep_alive_interval(ALIVE_EVERY);
    Ok(builder.build(connector))
}

/// Takes rules until the stream ends. `version` is that of the rules in force.
pub(super) async fn session<T>(
    service: &Service,
    (from, merges): (&Xds, bool),
    client: T,
    version: &mut String,
) -> Result<(), tonic::Status>
where
    T: GrpcService<tonic::body::Body>,
    T::ResponseBody: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let (tell, told) = mpsc::channel(1);
    let ask = |version: &str, nonce: String, error_detail: Option<Refusal>| DiscoveryRequest {
        version_info: version.into(),
        node: Some(node(from)),
        type_url: RULES.into(),
        response_nonce: nonce,
        error_detail,
    };
    tell.send(ask(version, String::new(), None)).await.map_err(has_ended)?;
    let mut grpc = Grpc::with_origin(client, from.server.clone()).max_decoding_message_size(from.client.max_message);
    grpc.ready().await.map_err(|error| tonic::Status::unavailable(error.into().to_string()))?;
    let codec = ProstCodec::<DiscoveryRequest, DiscoveryAnswer>::default();
    let mut request = tonic::Request::new(ReceiverStream::new(told));
    *request.metadata_mut() = tonic::metadata::MetadataMap::from_headers(from.client.headers.clone());
    let mut answers = grpc.streaming(request, PathAndQuery::from_static(METHOD), codec).await?.into_inner();
    while let Some(answer) = answers.message().await? {
        let taken = rules(&answer.resources, merges)
            .and_then(|rules| service.replace(rules).map_err(|error| error.to_string()));
        service.metrics.count_load(taken.is_ok());
        let refusal = match taken {
            Ok(()) => {
                tracing::info!(event = "rules_received", version = answer.version_info, "new rules are in force");
                service.xds_state.accept();
                *version = answer.version_info;
                None
            }
            Err(message) => {
                tracing::error!(
                    event = "rules_refused",
                    version = answer.version_info,
                    why = message,
                    "the old rules stay"
                );
                // The message may quote a descriptor's value, which can be an API key.
                let shown = format!("xds: version {:?} of the control plane's rules is invalid", answer.version_info);
                service.xds_state.reject("xds", shown);
                Some(Refusal { code: tonic::Code::InvalidArgument as i32, message })
            }
        };
        tell.send(ask(version, answer.nonce, refusal)).await.map_err(has_ended)?;
    }
    Ok(())
}

fn has_ended(_: mpsc::error::SendError<DiscoveryRequest>) -> tonic::Status {
    tonic::Status::unavailable("the stream has ended")
}

/// Returns the rules of all domains.
fn rules(resources: &[Any], merges: bool) -> Result<Rules, String> {
    let mut rules = Rules::default();
    for resource in resources {
        let told = RuleSet::decode(&*resource.value).map_err(|error| format!("a resource cannot be read: {error}"))?;
        let named = |why: String| format!("{}: {why}", told.name);
        if told.domain.is_empty() {
            return Err(named("has no domain".into()));
        }
        rules.add(&told.domain, level(&told.descriptors).map_err(named)?, merges).map_err(named)?;
    }
    Ok(rules)
}

fn level(told: &[Told]) -> Result<Level, String> {
    let mut level = Level::default();
    for rule in told {
        let named = |why: String| format!("{} {}: {why}", rule.key, rule.value);
        let limit = rule.rate_limit.as_ref().map(|limit| {
            let rate = if limit.unlimited {
                None
            } else {
                Some(Rate { hits: limit.requests_per_unit, per: Period::numbered(limit.unit)? })
            };
            Ok(Limit {
                rate,
                name: limit.name.clone(),
                replaces: limit.replaces.iter().map(|other| other.name.clone()).collect(),
                shadow_mode: rule.shadow_mode,
                quota_mode: rule.quota_mode,
                metadata: rule.metadata.as_ref().map_or_else(Map::new, json::from_struct),
            })
        });
        let limit = limit.transpose().map_err(named)?;
        let next = self::level(&rule.descriptors).map_err(named)?;
        let built = Rule { limit, detailed_metric: rule.detailed_metric, next, ..Rule::default() };
        level.add(&rule.key, &rule.value, built).map_err(named)?;
    }
    Ok(level)
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::body::Body;
    use axum::extract::Request;
    use axum::routing::post;

    use super::super::message::{self, Descriptor, Entry, RuleLimit};
    use super::*;
    use crate::telemetry::Telemetry;
    use crate::{Limiter, config::envoy::Answers};

    /// Returns a control plane that gives one answer to each request, and ends the stream after the last. It says what it was asked.
    fn control_plane(answers: Vec<DiscoveryAnswer>, heard: mpsc::UnboundedSender<DiscoveryRequest>) -> Router {
        let ask = move |request: Request| {
            let (answers, heard) = (answers.clone(), heard.clone());
            let follow = tower::service_fn(move |request: tonic::Request<tonic::Streaming<DiscoveryRequest>>| {
                let (mut answers, heard) = (answers.clone().into_iter(), heard.clone());
                let (tell, told) = mpsc::channel(1);
                tokio::spawn(async move {
                    let mut asked = request.into_inner();
                    while let Ok(Some(request)) = asked.message().await {
                        heard.send(request).unwrap();
                        let Some(answer) = answers.next() else { return };
                        tell.send(Ok(answer)).await.unwrap();
                    }
                });
                async { Ok::<_, tonic::Status>(tonic::Response::new(ReceiverStream::new(told))) }
            });
            async move {
                let mut grpc = tonic::server::Grpc::new(ProstCodec::<DiscoveryAnswer, DiscoveryRequest>::default());
                grpc.streaming(follow, request).await.map(Body::new)
            }
        };
        Router::new().route(METHOD, post(ask))
    }

    fn answer(version: &str, unit: i32, requests_per_unit: u32) -> DiscoveryAnswer {
        let rate_limit = Some(RuleLimit { unit, requests_per_unit, ..RuleLimit::default() });
        let rule = Told { key: "tenant".into(), rate_limit, ..Told::default() };
        let set = RuleSet { name: "first".into(), domain: "d".into(), descriptors: vec![rule] };
        let resource = Any { type_url: RULES.into(), value: set.encode_to_vec() };
        let (version_info, nonce) = (version.into(), format!("n{version}"));
        DiscoveryAnswer { version_info, resources: vec![resource], type_url: RULES.into(), nonce }
    }

    #[tokio::test]
    async fn rejected_rules_are_reported_until_valid_ones_arrive() {
        let telemetry = Arc::new(Telemetry::new());
        let service = Service::new(Limiter::builder().build().unwrap(), telemetry.clone(), Answers::default()).unwrap();
        let server = "http://control-plane.invalid".parse().unwrap();
        let from =
            Xds { server, node: "n".into(), pair: None, authority: None, name: None, client: Default::default() };
        let rejected = "xds: version \"1\" of the control plane's rules is invalid";
        for (rules, expected) in [(answer("1", 6, 5), Some(rejected)), (answer("2", 2, 5), None)] {
            let (sender, _requests) = mpsc::unbounded_channel();
            session(&service, (&from, false), control_plane(vec![rules], sender), &mut String::new()).await.unwrap();
            assert_eq!(telemetry.reload_states().summary().as_deref(), expected);
        }
    }

    #[tokio::test]
    async fn rules_with_a_mistake_are_refused_and_the_others_are_taken() {
        let limiter = Limiter::builder().build().unwrap();
        let service = Service::new(limiter, Arc::new(Telemetry::new()), Answers::default()).unwrap();
        let from = Xds {
            server: "http://control-plane.invalid".parse().unwrap(),
            node: "envoy-ratelimit".into(),
            pair: None,
            authority: None,
            name: None,
            client: Default::default(),
        };
        let (heard, mut asked) = mpsc::unbounded_channel();
        let answers = vec![answer("1", 2, 5), answer("2", 6, 5), answer("3", 3, 7)];
        let mut version = String::new();
        session(&service, (&from, false), control_plane(answers, heard), &mut version).await.unwrap();
        assert_eq!(version, "3");

        let mut said = Vec::new();
        while let Ok(request) = asked.try_recv() {
            assert_eq!((request.node.unwrap().id, &*request.type_url), ("envoy-ratelimit".into(), RULES));
            said.push((request.version_info, request.response_nonce, request.error_detail.map(|why| why.message)));
        }
        let why = "first: tenant : a limit per year is not held: write second, minute, hour or day".to_owned();
        let expected = [("", "", None), ("1", "n1", None), ("1", "n2", Some(why)), ("3", "n3", None)];
        assert_eq!(said, expected.map(|(version, nonce, why)| (version.to_owned(), nonce.to_owned(), why)));

        let entries = vec![Entry { key: "tenant".into(), value: "a".into() }];
        let descriptors = vec![Descriptor { entries, ..Descriptor::default() }];
        let request = message::Request { domain: "d".into(), descriptors, hits_addend: 1 };
        assert_eq!(service.answer(&request).await.unwrap().statuses[0].limit_remaining, 6);
    }
}
