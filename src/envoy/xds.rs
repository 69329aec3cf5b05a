//! State-of-the-world xDS client that receives rules from a control plane such as Envoy Gateway.
//!
//! A snapshot with invalid rules is applied without them and acknowledged, because a control plane immediately resends
//! a rejected snapshot.

use std::sync::Arc;
use std::time::Duration;

use axum::BoxError;
use axum::body::{Bytes, HttpBody};
use axum::http::uri::PathAndQuery;
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::{Grpc, GrpcService};
use tonic_prost::ProstCodec;

use super::json;
use super::loader::Provider;
use super::message::{DiscoveryRequest, DiscoveryResponse, ErrorDetail, Node};
use super::resource::{self, TYPE_URL as RULES};
use super::service::Service;
use crate::config::model::envoy::Xds;

const METHOD: &str = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";

/// The delay before a snapshot is rejected, which limits the rate of resends.
const NACK_DELAY: Duration = Duration::from_secs(5);

/// TCP keepalive detects a lost connection, which would otherwise keep old rules forever. HTTP/2 pings cannot do that:
/// by default a gRPC server disconnects a client that pings more often than every five minutes.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(20);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 4;

/// Applies rule updates from a control plane, reconnecting forever. `secure` builds the TLS configuration and is called
/// for every connection, because certificates rotate.
pub(crate) async fn follow(
    service: Arc<Service>,
    from: Xds,
    merges: bool,
    secure: impl Fn() -> Result<ClientConfig, String>,
) {
    let mut retries = 0;
    loop {
        // Start each stream without a version, to get the current snapshot. Envoy Gateway restarts its versions at 1,
        // so the previous stream's version may refer to different rules.
        let mut version = String::new();
        let ended = match secure().and_then(|tls| client(&from, tls)) {
            Ok(client) => session(&service, &from, merges, client, &mut version).await.map_err(|why| why.to_string()),
            Err(why) => Err(why),
        };

        // A stream that delivered an accepted snapshot resets the backoff.
        if !version.is_empty() {
            retries = 0;
        }
        let pause = super::backoff::delay(&from.client.backoff, retries);
        retries = retries.saturating_add(1);

        let why = ended.err().unwrap_or_else(|| "the control plane closed the stream".into());
        tracing::warn!(
            event = "xds_lost", server = %from.server, %why, ?pause,
            "no connection to the xDS control plane; keeping the current rules and retrying"
        );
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
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_keepalive(Some(KEEPALIVE_AFTER));
    tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    tcp.set_keepalive_retries(Some(KEEPALIVE_PROBES));

    let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
    let connector = match from.name.clone() {
        Some(name) => {
            let name = ServerName::try_from(name).map_err(|error| error.to_string())?;
            connector.with_server_name_resolver(FixedServerNameResolver::new(name)).enable_http2().wrap_connector(tcp)
        }
        None => connector.enable_http2().wrap_connector(tcp),
    };

    let mut builder = Client::builder(TokioExecutor::new());
    builder.timer(TokioTimer::new()).http2_only(true);
    Ok(builder.build(connector))
}

/// Runs one xDS stream, applying snapshots until it closes. Sets `version` to that of the last accepted snapshot.
pub(super) async fn session<T>(
    service: &Service,
    from: &Xds,
    merges: bool,
    client: T,
    version: &mut String,
) -> Result<(), tonic::Status>
where
    T: GrpcService<tonic::body::Body>,
    T::ResponseBody: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(1);
    let ask = |version: &str, nonce: String, error_detail: Option<ErrorDetail>| DiscoveryRequest {
        version_info: version.into(),
        node: Some(node(from)),
        type_url: RULES.into(),
        response_nonce: nonce,
        error_detail,
    };
    // The first request subscribes. It waits in the channel until the stream opens.
    sender.send(ask(version, String::new(), None)).await.map_err(has_ended)?;

    let mut grpc = Grpc::with_origin(client, from.server.clone()).max_decoding_message_size(from.client.max_message);
    grpc.ready().await.map_err(|error| tonic::Status::unavailable(error.into().to_string()))?;

    let codec = ProstCodec::<DiscoveryRequest, DiscoveryResponse>::default();
    let mut request = tonic::Request::new(ReceiverStream::new(receiver));
    *request.metadata_mut() = tonic::metadata::MetadataMap::from_headers(from.client.headers.clone());
    let mut responses = grpc.streaming(request, PathAndQuery::from_static(METHOD), codec).await?.into_inner();

    while let Some(answer) = responses.message().await? {
        let documents = answer.resources.iter().map(resource::parse).collect();
        let taken = service.load(Provider::Xds, documents, merges).map_err(|error| error.to_string());

        let refusal = match taken {
            Ok(()) => {
                tracing::info!(
                    event = "rules_received",
                    version = answer.version_info,
                    "applied new rules from the control plane"
                );
                service.xds_state.accept();
                *version = answer.version_info;
                None
            }
            Err(message) => {
                tracing::error!(
                    event = "rules_refused",
                    version = answer.version_info,
                    why = message,
                    "rejected the control plane's rules; keeping the previous ones"
                );
                let shown = format!("xds: version {:?} of the control plane's rules is invalid", answer.version_info);
                service.xds_state.reject("xds", shown);
                tokio::time::sleep(NACK_DELAY).await;
                Some(ErrorDetail { code: tonic::Code::InvalidArgument as i32, message })
            }
        };

        // In xDS, a reply with the snapshot's nonce acknowledges it, or rejects it if the reply has an error.
        sender.send(ask(version, answer.nonce, refusal)).await.map_err(has_ended)?;
    }

    Ok(())
}

fn has_ended(_: mpsc::error::SendError<DiscoveryRequest>) -> tonic::Status {
    tonic::Status::unavailable("the stream has ended")
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::body::Body;
    use axum::extract::Request;
    use axum::routing::post;
    use prost::Message;
    use prost_types::Any;

    use super::super::message::{self, Descriptor, Entry, Rule as Told, RuleLimit, RuleSet};
    use super::*;
    use crate::Limiter;
    use crate::config::model::envoy::ResponseOptions;
    use crate::telemetry::Telemetry;

    /// Returns a fake control plane that sends one response per request and closes the stream after the last. It
    /// forwards the requests it receives to the channel.
    fn control_plane(responses: Vec<DiscoveryResponse>, received: mpsc::UnboundedSender<DiscoveryRequest>) -> Router {
        let ask = move |request: Request| {
            let (responses, received) = (responses.clone(), received.clone());
            let follow = tower::service_fn(move |request: tonic::Request<tonic::Streaming<DiscoveryRequest>>| {
                let (mut responses, received) = (responses.clone().into_iter(), received.clone());
                let (sender, receiver) = mpsc::channel(1);
                tokio::spawn(async move {
                    let mut requests = request.into_inner();
                    while let Ok(Some(request)) = requests.message().await {
                        received.send(request).unwrap();
                        let Some(answer) = responses.next() else { return };
                        sender.send(Ok(answer)).await.unwrap();
                    }
                });
                async { Ok::<_, tonic::Status>(tonic::Response::new(ReceiverStream::new(receiver))) }
            });
            async move {
                let mut grpc = tonic::server::Grpc::new(ProstCodec::<DiscoveryResponse, DiscoveryRequest>::default());
                grpc.streaming(follow, request).await.map(Body::new)
            }
        };
        Router::new().route(METHOD, post(ask))
    }

    fn answer(version: &str, unit: i32, requests_per_unit: u32) -> DiscoveryResponse {
        let rate_limit = Some(RuleLimit { unit, requests_per_unit, ..RuleLimit::default() });
        let rule = Told { key: "tenant".into(), rate_limit, ..Told::default() };
        let set = RuleSet { name: "first".into(), domain: "d".into(), descriptors: vec![rule] };
        let resource = Any { type_url: RULES.into(), value: set.encode_to_vec() };
        let (version_info, nonce) = (version.into(), format!("n{version}"));
        DiscoveryResponse { version_info, resources: vec![resource], type_url: RULES.into(), nonce }
    }

    #[tokio::test]
    async fn rejected_rules_are_reported_until_valid_ones_arrive() {
        let telemetry = Arc::new(Telemetry::new());
        let service =
            Service::new(Limiter::builder().build().unwrap(), telemetry.clone(), ResponseOptions::default()).unwrap();
        let server = "http://control-plane.invalid".parse().unwrap();
        let from =
            Xds { server, node: "n".into(), pair: None, authority: None, name: None, client: Default::default() };
        let rejected = "xds resource \"first\": descriptors[0].rate_limit.unit: not a known unit. Use second, minute, \
                        hour, day, week, month or year. The rule for [\"tenant\"] in domain \"d\" is skipped.";
        for (rules, expected) in [(answer("1", 9, 5), Some(rejected)), (answer("2", 2, 5), None)] {
            let (sender, _requests) = mpsc::unbounded_channel();
            session(&service, &from, false, control_plane(vec![rules], sender), &mut String::new()).await.unwrap();
            assert_eq!(telemetry.reload_states().summary().as_deref(), expected);
        }
    }

    #[tokio::test]
    async fn a_snapshot_with_an_invalid_rule_is_acknowledged() {
        let limiter = Limiter::builder().build().unwrap();
        let service = Service::new(limiter, Arc::new(Telemetry::new()), ResponseOptions::default()).unwrap();
        let from = Xds {
            server: "http://control-plane.invalid".parse().unwrap(),
            node: "envoy-ratelimit".into(),
            pair: None,
            authority: None,
            name: None,
            client: Default::default(),
        };
        let (received, mut requests) = mpsc::unbounded_channel();
        let responses = vec![answer("1", 2, 5), answer("2", 9, 5), answer("3", 3, 7)];
        let mut version = String::new();
        session(&service, &from, false, control_plane(responses, received), &mut version).await.unwrap();
        assert_eq!(version, "3");

        let mut acks = Vec::new();
        while let Ok(request) = requests.try_recv() {
            assert_eq!((request.node.unwrap().id, &*request.type_url), ("envoy-ratelimit".into(), RULES));
            acks.push((request.version_info, request.response_nonce, request.error_detail.map(|why| why.message)));
        }
        let expected = [("", "", None), ("1", "n1", None), ("2", "n2", None), ("3", "n3", None)];
        assert_eq!(acks, expected.map(|(version, nonce, why)| (version.to_owned(), nonce.to_owned(), why)));

        let entries = vec![Entry { key: "tenant".into(), value: "a".into() }];
        let descriptors = vec![Descriptor { entries, ..Descriptor::default() }];
        let request = message::Request { domain: "d".into(), descriptors, hits_addend: 1, quota_mode: 0 };
        assert_eq!(service.should_rate_limit(&request).await.unwrap().statuses[0].limit_remaining, 6);
    }

    #[tokio::test]
    async fn an_invalid_rule_or_resource_affects_only_itself_across_reconnects() {
        let telemetry = Arc::new(Telemetry::new());
        let service =
            Service::new(Limiter::builder().build().unwrap(), telemetry.clone(), ResponseOptions::default()).unwrap();
        let server = "http://control-plane.invalid".parse().unwrap();
        let from =
            Xds { server, node: "n".into(), pair: None, authority: None, name: None, client: Default::default() };
        let resource = |domain: &str, unit, requests_per_unit| {
            let rate_limit = Some(RuleLimit { unit, requests_per_unit, ..RuleLimit::default() });
            let rule = Told { key: "key".into(), value: "SECRET".into(), rate_limit, ..Told::default() };
            let set = RuleSet { name: domain.into(), domain: domain.into(), descriptors: vec![rule] };
            Any { type_url: RULES.into(), value: set.encode_to_vec() }
        };
        let mut truncated = resource("b", 2, 9);
        truncated.value.pop();
        let garbage = Any { type_url: RULES.into(), value: vec![0xff; 3] };
        // Each case has the resources, the expected limits of domains a and b, and the expected number of problems.
        for (resources, limits, problems) in [
            (vec![resource("a", 2, 1), resource("b", 2, 2)], [Some(1), Some(2)], 0),
            (vec![resource("a", 2, 3), resource("b", 8, 4)], [Some(3), Some(2)], 1),
            // The last version of b that could be decoded still has its invalid rule.
            (vec![garbage, resource("a", 2, 5), truncated], [Some(5), Some(2)], 3),
            (vec![resource("a", 2, 6), resource("a", 2, 7)], [Some(6), None], 1),
            (vec![resource("a", 0, 8), resource("b", 9, 8)], [Some(6), None], 2),
            (vec![resource("b", 2, 8)], [None, Some(8)], 0),
            // A week, a month and a year.
            (vec![resource("a", 7, 9), resource("b", 5, 10)], [Some(9), Some(10)], 0),
            (vec![resource("a", 6, 11)], [Some(11), None], 0),
        ] {
            let (sender, _requests) = mpsc::unbounded_channel();
            let snapshot = DiscoveryResponse { resources, ..answer("1", 2, 1) };
            session(&service, &from, false, control_plane(vec![snapshot], sender), &mut String::new()).await.unwrap();
            for (domain, limit) in ["a", "b"].into_iter().zip(limits) {
                let entries = vec![Entry { key: "key".into(), value: "SECRET".into() }];
                let descriptors = vec![Descriptor { entries, ..Descriptor::default() }];
                let request = message::Request { domain: domain.into(), descriptors, hits_addend: 1, quota_mode: 0 };
                let status = service.should_rate_limit(&request).await.unwrap().statuses.remove(0);
                assert_eq!(status.current_limit.map(|limit| limit.requests_per_unit), limit, "{limits:?}");
            }
            let shown = telemetry.reload_states().summary().unwrap_or_default();
            assert!(shown.lines().count() == problems && !shown.contains("SECRET"), "{shown}");
        }
    }
}
