//! The proxies under test and their configuration. Each has its own upstream, which counts its traffic.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quotum_bench::{Callers, Failure, Folder, Process, free_addrs, quotum};
use serde_json::json;

use crate::upstream::{Scheme, Upstream};

/// A model whose prompt tokens quotum estimates from the byte count, as it does for all models but OpenAI's.
pub(crate) const MODEL: &str = "llama-3.3-70b";

/// A model whose prompts quotum tokenizes by default.
pub(crate) const OPENAI_MODEL: &str = "gpt-4o";

/// The first nginx with `proxy_http_version 2`.
const NGINX_HTTP2: [u32; 3] = [1, 29, 4];

pub(crate) struct Programs {
    pub(crate) quotum: PathBuf,
    pub(crate) nginx: Option<Nginx>,
}

pub(crate) struct Nginx {
    program: PathBuf,
    has_http2: bool,
}

impl Programs {
    /// Finds the programs and prints their versions.
    pub(crate) fn find() -> Result<Self, Failure> {
        let quotum = quotum()?;
        let version = Command::new(&quotum).arg("--version").output()?.stdout;
        println!("{}, {} proxy threads", String::from_utf8_lossy(&version).trim(), threads());
        Ok(Self { quotum, nginx: Nginx::find()? })
    }
}

impl Nginx {
    fn find() -> Result<Option<Self>, Failure> {
        let named = std::env::var_os("NGINX_BIN");
        let program = PathBuf::from(named.clone().unwrap_or("nginx".into()));
        let output = match Command::new(&program).arg("-V").output() {
            Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
            Err(error) if error.kind() == ErrorKind::NotFound && named.is_none() => {
                println!("nginx is left out because it is not in PATH. Install it or set NGINX_BIN.");
                return Ok(None);
            }
            Err(error) => return Err(format!("cannot run {}: {error}", program.display()).into()),
        };
        let version = output.split_whitespace().find_map(|word| word.strip_prefix("nginx/"));
        let version = version.ok_or_else(|| format!("{} -V prints no nginx version", program.display()))?;
        println!("nginx {version}, {} workers", threads());
        let numbers = version.split('.').map_while(|number| number.parse::<u32>().ok());
        let has_http2 = numbers.ge(NGINX_HTTP2) && output.contains("--with-http_v2_module");
        if !has_http2 {
            println!("This nginx uses HTTP/1.1 to upstreams. For HTTP/2, set NGINX_BIN to version 1.29.4 or later.");
        }
        Ok(Some(Self { program, has_http2 }))
    }
}

/// The number of threads on which quotum serves its proxy port (src/server/downstream/workers.rs).
fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get().min(16))
}

pub(crate) struct Contender {
    pub(crate) name: String,
    pub(crate) model: String,
    pub(crate) callers: Arc<Callers>,
    /// `None` if clients connect directly to the upstream.
    pub(crate) process: Option<Process>,
    pub(crate) upstream: Upstream,
    _folder: Option<Folder>,
}

impl Contender {
    /// No proxy: the baseline for latency. It always uses plain HTTP, so the cost of TLS counts as added latency.
    pub(crate) fn direct() -> Result<Self, Failure> {
        let upstream = Upstream::start()?;
        let callers = Arc::new(Callers::new(upstream.plain));
        Ok(Self { name: "no proxy".into(), model: MODEL.into(), callers, process: None, upstream, _folder: None })
    }

    /// quotum with default settings, and limits that are enforced but never reached.
    pub(crate) fn quotum(program: &Path, scheme: Scheme, model: &str) -> Result<Self, Failure> {
        let (folder, upstream) = (folder()?, Upstream::start()?);
        let url = match scheme {
            Scheme::Https => format!("https://{}/v1", upstream.https),
            Scheme::Plain => format!("http://{}/v1", upstream.plain),
        };
        let config = json!({
            "proxy": {"listen": "127.0.0.1:0", "upstream_ca": folder.write("ca.pem", &upstream.certificate)?},
            "admin": {"listen": "127.0.0.1:0"},
            "deployments": [{
                "model": model,
                "upstream": url,
                "api_key": "sk-upstream",
                "limits": [
                    {"unit": "tokens", "amount": 1_000_000_000_000_u64, "window": "60s"},
                    {"unit": "requests", "amount": 1_000_000_000, "window": "60s"},
                ],
            }],
        });
        let config = folder.write("quotum.yaml", &config.to_string())?;
        let process = Process::start(&folder, "quotum", program, &["serve", "--config", &config])?;
        let callers = Arc::new(Callers::new(process.addr("proxy")?));
        let name = format!("quotum, {model}");
        Ok(Self { name, model: model.into(), callers, process: Some(process), upstream, _folder: Some(folder) })
    }

    pub(crate) fn nginx(nginx: &Nginx, scheme: Scheme) -> Result<Self, Failure> {
        let (folder, upstream, listen) = (folder()?, Upstream::start()?, free_addrs(1)?[0]);
        folder.write("ca.pem", &upstream.certificate)?;
        let config = folder.write("nginx.conf", &nginx_config(nginx, scheme, listen, &upstream))?;
        let log = folder.path().join("error.log");
        let mut command = Command::new(&nginx.program);
        command.arg("-p").arg(folder.path()).arg("-e").arg(&log).args(["-c", &config]);
        let process = Process::start_at(listen, &mut command).map_err(|error| {
            format!("nginx did not start: {error}: {}", std::fs::read_to_string(&log).unwrap_or_default())
        })?;
        let (name, callers) = ("nginx".into(), Arc::new(Callers::new(listen)));
        Ok(Self { name, model: MODEL.into(), callers, process: Some(process), upstream, _folder: Some(folder) })
    }

    /// Adds the contender's name to an error.
    pub(crate) fn failed(&self, error: Failure) -> Failure {
        format!("{}: {error}", self.name).into()
    }
}

pub(crate) fn folder() -> std::io::Result<Folder> {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    Folder::new(&format!("proxy-{}", NEXT.fetch_add(1, Ordering::Relaxed)))
}

/// nginx does the same transport work as quotum, and nothing else. It spreads clients over its workers, reads a whole
/// request into memory, replaces the API key, verifies the certificate, keeps connections and forwards events at once.
fn nginx_config(nginx: &Nginx, scheme: Scheme, listen: SocketAddr, upstream: &Upstream) -> String {
    let (protocol, server, version) = match scheme {
        Scheme::Https => ("https", upstream.https, if nginx.has_http2 { "2" } else { "1.1" }),
        Scheme::Plain => ("http", upstream.plain, "1.1"),
    };
    let workers = threads();
    format!(
        "daemon off;
# The workers run as the same user as quotum. Without root, nginx ignores this line.
user root;
worker_processes {workers};
pid nginx.pid;
error_log error.log;
events {{ worker_connections 8192; }}
http {{
    access_log off;
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    uwsgi_temp_path temp;
    scgi_temp_path temp;
    upstream provider {{
        server {server};
        keepalive 1024;
        keepalive_requests 1000000000;
    }}
    server {{
        listen {listen} reuseport backlog=65535;
        keepalive_requests 1000000000;
        # No accepted body is larger than the buffer, so none goes to a temporary file.
        client_max_body_size 1m;
        client_body_buffer_size 1m;
        location / {{
            proxy_pass {protocol}://provider;
            proxy_http_version {version};
            proxy_set_header Connection '';
            proxy_set_header Authorization 'Bearer sk-upstream';
            proxy_buffering off;
            proxy_read_timeout 600s;
            proxy_ssl_protocols TLSv1.2 TLSv1.3;
            proxy_ssl_verify on;
            proxy_ssl_trusted_certificate ca.pem;
            proxy_ssl_name localhost;
        }}
    }}
}}
"
    )
}
