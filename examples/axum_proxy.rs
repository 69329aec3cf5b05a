//! A proxy whose pods share one limit, with a limit for each user. docs/embedding.md explains how to run it.

use std::{env, error::Error, time::Duration};

use axum::http::{StatusCode, Uri, header};
use axum::{Extension, Router, extract::Request, response::IntoResponse, routing::post};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use quotum::layer::{Deployment, NotSent, OpenAiChat, Provider, Route};
use quotum::{Builder, Pod, Quota, Unit};
use rustls::crypto::ring;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().init();
    let var = |name, default: &str| env::var(name).unwrap_or_else(|_| default.to_owned());
    let window = Duration::from_secs(var("WINDOW_SECONDS", "60").parse()?);
    let provider = Provider::OpenAi; // Decides the kind of window, and how a request counts.
    let quotas = provider.quotas([Quota::new(Unit::Tokens, var("TOKENS", "100000").parse()?, window)?]);
    let limiter = Builder::from_env()?.deployment("gpt-4o", quotas).build()?;
    let users = limiter.callers("user", [Quota::new(Unit::Tokens, var("USER_TOKENS", "20000").parse()?, window)?])?;
    let pod = Pod::from_env(&limiter).await?; // Serves the probes, metrics and status page at QUOTUM_ADMIN_LISTEN.

    let deployment = Deployment::new(limiter.handle("gpt-4o")?).model("gpt-4o").provider(provider);
    let limit = pod.layer(OpenAiChat, deployment).route(move |request, _| {
        let user = request.headers.get("x-user"); // Your authentication must set this header.
        Route::new().caller(&users, [user.map_or(&b"anonymous"[..], |user| user.as_bytes())])
    });

    let upstream: Uri = (var("UPSTREAM", "https://api.openai.com/v1") + "/chat/completions").parse()?;
    #[allow(deprecated)] // ring has no post-quantum key exchange, but builds with only a C compiler.
    let tls = hyper_rustls::HttpsConnectorBuilder::new().with_provider_and_webpki_roots(ring::default_provider())?;
    let client = Client::builder(TokioExecutor::new()).build(tls.https_or_http().enable_http1().build());
    let forward = move |mut request: Request| async move {
        *request.uri_mut() = upstream;
        *request.version_mut() = Default::default();
        request.headers_mut().remove(header::HOST);
        match client.request(request).await.inspect_err(|error| tracing::warn!(?error, "the upstream failed")) {
            Ok(response) => response.into_response(),
            Err(error) if error.is_connect() => (StatusCode::BAD_GATEWAY, Extension(NotSent::new())).into_response(),
            Err(_) => StatusCode::GATEWAY_TIMEOUT.into_response(), // The provider may still be generating.
        }
    };

    let app = Router::new().route("/v1/chat/completions", post(forward).layer(limit));
    let listener = tokio::net::TcpListener::bind(var("LISTEN", "127.0.0.1:8080")).await?;
    axum::serve(listener, app).with_graceful_shutdown(pod.drain_on_signal()?).await?;
    pod.leave().await;
    Ok(())
}
