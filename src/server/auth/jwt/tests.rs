//! Tests of the verifier that need a paused clock or its internals. tests/process/jwt has the others.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use futures_util::future::join_all;
use jsonwebtoken::Algorithm;
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::*;
use crate::config::model::issuers::{ClaimPath, Endpoint, KeySource};

const SECOND: Duration = Duration::from_secs(1);

fn pair(id: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[id; 32]).unwrap()
}

/// Returns a JWT that is signed with key `id`, and expires this many seconds from now.
fn jwt(id: u8, lifetime: u64) -> Vec<u8> {
    let claims =
        json!({"iss": "i", "aud": "a", "sub": "alice", "exp": jsonwebtoken::get_current_timestamp() + lifetime});
    let parts = [json!({"alg": "EdDSA", "kid": id.to_string()}), claims];
    let message = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(pair(id).sign(message.as_bytes()))).into()
}

/// A verifier whose only issuer takes a second to respond.
struct Setup {
    verifier: Verifier,
    /// The key that the issuer publishes, or `None` while it is down.
    published: Arc<Mutex<Option<u8>>>,
    fetches: Arc<AtomicUsize>,
}

impl Setup {
    fn new() -> Self {
        let (published, fetches) = (Arc::new(Mutex::new(Some(1u8))), Arc::new(AtomicUsize::new(0)));
        let shared = (published.clone(), fetches.clone());
        let fetch = move || {
            let id = *shared.0.lock().unwrap();
            shared.1.fetch_add(1, Ordering::Relaxed);
            async move {
                sleep(SECOND).await;
                let id = id.ok_or("down")?;
                let x = URL_SAFE_NO_PAD.encode(pair(id).public_key());
                let key = json!({"kty": "OKP", "crv": "Ed25519", "kid": id.to_string(), "x": x});
                Ok(KeySet::parse(&json!({"keys": [key]})).unwrap())
            }
        };
        let issuer = Issuer {
            name: "i".into(),
            audiences: vec!["a".into()],
            keys: KeySource::Uri(Endpoint { uri: Default::default(), ca_file: None, token_file: None }),
            claims: [("user".to_owned(), ClaimPath(vec!["sub".into()]))].into(),
            require: Vec::new(),
            teams: Vec::new(),
            shared_names: false,
        };
        provider::install();
        let store = KeyStore::start("i", key_store::interval(&issuer.keys), fetch, Some(&Handle::current()));
        let text =
            "deployments: [{ model: m, upstream: 'http://h/v1', limits: [{ unit: tokens, amount: 1, window: 1s }] }]";
        let config = config::parse(text, "q.yaml", &|_| None, &config::Flags::default()).unwrap();
        let verifier = Verifier::new(&config.proxy, Arc::default());
        let issuers = [("i".to_owned(), KnownIssuer { entries: vec![issuer], store: Arc::new(store) })].into();
        *verifier.table.write().unwrap() = Arc::new(IssuerTable { issuers, cache: Cache::default() });
        Self { verifier, published, fetches }
    }

    /// Returns the caller's entry, which is the same allocation for as long as the JWT is cached.
    async fn entry(&self, jwt: &[u8]) -> Result<Arc<KeyEntry>, Rejection> {
        self.verifier.verify(jwt).await.map(|(_, entry)| entry)
    }

    fn publish(&self, id: Option<u8>) {
        *self.published.lock().unwrap() = id;
    }

    fn fetches(&self) -> usize {
        self.fetches.load(Ordering::Relaxed)
    }
}

#[tokio::test(start_paused = true)]
async fn ten_thousand_requests_with_an_unknown_key_cause_two_fetches_and_evict_nothing() {
    let (setup, valid, unknown) = (Setup::new(), jwt(1, 3_600), jwt(2, 3_600));
    let cached = setup.entry(&valid).await.unwrap();
    assert_eq!(setup.fetches(), 1, "the request waited for the first fetch");
    // Each JWT is different.
    let jwts: Vec<_> = (0..10_000).map(|i| [&unknown[..], format!("x{i}").as_bytes()].concat()).collect();
    let results = join_all(jwts.iter().map(|jwt| setup.entry(jwt))).await;
    assert!(results.iter().all(|result| *result == Err(Rejection::UnknownKey)));
    assert_eq!(setup.fetches(), 3);
    assert!(Arc::ptr_eq(&cached, &setup.entry(&valid).await.unwrap()));
    setup.publish(Some(2));
    assert!(setup.entry(&unknown).await.is_ok(), "it waits for the next fetch");
    assert_eq!(setup.entry(&valid).await, Err(Rejection::UnknownKey));
}

#[tokio::test(start_paused = true)]
async fn a_jwt_is_cached_until_it_expires_and_for_at_most_five_minutes() {
    for (lifetime, kept, dropped) in [(3_600, 299, 300), (200, 1, 200)] {
        let (setup, jwt) = (Setup::new(), jwt(1, lifetime));
        let first = setup.entry(&jwt).await.unwrap();
        sleep(kept * SECOND).await;
        assert!(Arc::ptr_eq(&first, &setup.entry(&jwt).await.unwrap()));
        sleep((dropped - kept) * SECOND).await;
        assert!(!Arc::ptr_eq(&first, &setup.entry(&jwt).await.unwrap()));
    }
}

#[tokio::test(start_paused = true)]
async fn keys_are_refreshed_every_ten_minutes_and_last_a_day_without_their_issuer() {
    let (setup, jwt) = (Setup::new(), jwt(1, 3_600));
    sleep(600 * SECOND).await;
    assert_eq!(setup.fetches(), 1);
    sleep(3 * SECOND).await;
    assert_eq!(setup.fetches(), 2);
    setup.publish(None);
    sleep((24 * 3_600 - 3) * SECOND).await;
    assert!(setup.entry(&jwt).await.is_ok());
    assert_eq!(setup.entry(&self::jwt(2, 60)).await, Err(Rejection::IssuerUnavailable), "the key may be new");
    sleep(3 * SECOND).await;
    assert_eq!(setup.entry(&jwt).await, Err(Rejection::IssuerUnavailable));
    setup.publish(Some(1));
    sleep(17 * SECOND).await;
    assert!(setup.entry(&jwt).await.is_ok());
    let fetches = setup.fetches.clone();
    setup.verifier.set_issuers(&[]);
    let before = fetches.load(Ordering::Relaxed);
    sleep(3_600 * SECOND).await;
    assert_eq!(fetches.load(Ordering::Relaxed), before, "a removed issuer is no longer asked");
}

#[tokio::test(start_paused = true)]
async fn a_callers_hash_is_stable() {
    // Usage on disk and on other pods is stored under this hash.
    let (hash, entry) = Setup::new().verifier.verify(&jwt(1, 3_600)).await.unwrap();
    assert_eq!(hash, blake3::derive_key("quotum JWT caller 1", b"i#alice"));
    assert_eq!(entry.labels.get("user").unwrap(), "alice");
}

fn rfc_examples() -> Value {
    serde_json::from_str(include_str!("../../../../tests/process/jwt/fixtures/rfc.json")).unwrap()
}

/// Returns whether the RFC's example for an algorithm is valid under these keys, after `suffix` is added to its payload.
fn verifies(keys: &Value, name: &str, suffix: &str) -> bool {
    provider::install();
    let (examples, algorithm): (Value, Algorithm) = (rfc_examples(), name.parse().unwrap());
    let (message, signature) = examples["jwts"][name].as_str().unwrap().rsplit_once('.').unwrap();
    let key = KeySet::parse(keys).unwrap().select(Some(name), algorithm).unwrap();
    jsonwebtoken::crypto::verify(signature, format!("{message}{suffix}").as_bytes(), &key, algorithm).unwrap()
}

#[test]
fn the_examples_of_rfc_7515_and_rfc_8037_are_verified() {
    for name in ["RS256", "ES256", "EdDSA"] {
        assert!(verifies(&rfc_examples(), name, ""), "{name}");
        assert!(!verifies(&rfc_examples(), name, "A"), "{name}");
    }
}

#[test]
fn keys_may_have_leading_zeros_padding_and_the_standard_alphabet() {
    let mut keys = rfc_examples();
    for (key, member) in [(0, "n"), (0, "e"), (1, "y")] {
        let value = &mut keys["keys"][key][member];
        *value = STANDARD.encode([vec![0], URL_SAFE_NO_PAD.decode(value.as_str().unwrap()).unwrap()].concat()).into();
    }
    assert!(verifies(&keys, "RS256", "") && verifies(&keys, "ES256", ""));
    let keys = KeySet::parse(&keys).unwrap();
    assert_eq!(keys.select(None, Algorithm::RS256).unwrap_err(), Rejection::NoKeyId);
    assert_eq!(keys.select(Some("ES256"), Algorithm::ES384).unwrap_err(), Rejection::KeyType);
}
