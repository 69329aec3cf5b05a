//! Tests of which identity and endpoint a config selects. They only parse the config and send no requests.

use quotum::config::identity::{AwsIdentity, AwsSource};
use quotum::config::{self, Config, Flags, TokenSource};

use super::{AKS, OTHER_ROLE, ROLE, Variables, azure, bedrock, own, own_aws};

const IRSA: Variables = &[("AWS_ROLE_ARN", ROLE), ("AWS_WEB_IDENTITY_TOKEN_FILE", "jwt")];
const KEYS: Variables = &[("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "hidden")];
const FULL_URI: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";

fn parse(text: &str, variables: Variables) -> Result<Config, String> {
    let expand = |text: &str| text.replace("CLOUD", "https://h.invalid");
    let env = |name: &str| variables.iter().rfind(|(known, _)| *known == name).map(|(_, value)| expand(value));
    config::parse(&expand(text), "c.yaml", &env, &Flags::default()).map_err(|error| error.to_string())
}

fn source(text: &str, variables: Variables) -> Option<TokenSource> {
    parse(text, variables).unwrap().deployments[0].access.token.clone()
}

fn aws(text: &str, variables: Variables) -> AwsIdentity {
    let Some(TokenSource::Aws(identity)) = source(text, variables) else { panic!("{text}") };
    *identity
}

#[test]
fn identities_have_the_precedence_of_litellm_and_botocore() {
    let agent = [(FULL_URI, "https://agent.invalid")];
    let role = |arn: &str| bedrock(&format!("aws_role_name: '{arn}'"));
    let token = "aws_session_name: s, aws_web_identity_token: oidc/file//run/t";
    let direct = bedrock(&format!("aws_role_name: '{OTHER_ROLE}', {token}"));
    for (text, variables, expected) in [
        (bedrock(""), [IRSA, KEYS, &[("AWS_PROFILE", "p")]].concat(), None),
        (bedrock(""), [IRSA, &[("AWS_BEARER_TOKEN_BEDROCK", "b")]].concat(), None),
        (bedrock("aws_session_name: os.environ/UNSET"), KEYS.to_vec(), None),
        (bedrock(""), [IRSA, &agent].concat(), Some(format!("AWS web identity {ROLE}"))),
        (role(ROLE), IRSA.to_vec(), Some(format!("AWS web identity {ROLE}"))),
        (role(OTHER_ROLE), [IRSA, KEYS].concat(), Some(format!("AWS access keys assuming {OTHER_ROLE}"))),
        (direct, [IRSA, KEYS].concat(), Some(format!("AWS web identity {OTHER_ROLE}"))),
        (azure(""), [AKS, &[("AZURE_API_KEY", "k")]].concat(), None),
        (azure(""), [AKS, &[("AZURE_AD_TOKEN", "t")]].concat(), None),
        (azure(""), [AKS, &[("AZURE_CLIENT_SECRET", "s")]].concat(), Some("Azure client secret".into())),
        (own("api_key"), [IRSA, AKS].concat(), None),
    ] {
        assert_eq!(source(&text, &variables).map(|source| source.to_string()), expected, "{text} {variables:?}");
    }
}

#[test]
fn the_sts_endpoint_is_regional_unless_one_is_configured() {
    let urls = [("AWS_ENDPOINT_URL", "https://all.invalid"), ("AWS_ENDPOINT_URL_STS", "https://sts.invalid")];
    let private = "https://vpce-1.sts.ap-south-1.vpce.amazonaws.com/";
    let ignored = [urls[0], ("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true")];
    for (params, variables, endpoint, region) in [
        ("", &[][..], "https://sts.eu-west-1.amazonaws.com/", "eu-west-1"),
        ("", &[("AWS_REGION", "cn-north-1")], "https://sts.cn-north-1.amazonaws.com.cn/", "cn-north-1"),
        ("", &urls[..1], "https://all.invalid/", "eu-west-1"),
        ("", &urls, "https://sts.invalid/", "eu-west-1"),
        ("", &ignored, "https://sts.eu-west-1.amazonaws.com/", "eu-west-1"),
        ("aws_sts_endpoint: 'https://sts.amazonaws.com'", &[], "https://sts.amazonaws.com/", "us-east-1"),
        (&format!("aws_sts_endpoint: '{private}'"), &urls, private, "ap-south-1"),
    ] {
        let identity = aws(&bedrock(params), &[IRSA, variables].concat());
        assert_eq!([identity.sts_endpoint.to_string(), identity.sts_region], [endpoint, region]);
    }
    let by_host = own("aws").replace("CLOUD", "https://bedrock-runtime.us-gov-west-1.amazonaws.com");
    assert_eq!(aws(&by_host, &[IRSA, &[("AWS_REGION", "eu-west-1")]].concat()).region, "us-gov-west-1");
}

#[test]
fn the_container_token_goes_over_plain_http_only_to_loopback_and_the_agents() {
    for (is_allowed, urls) in [
        (true, "http://169.254.170.23/v1 http://169.254.170.2 http://[fd00:ec2::23]/v1 http://localhost:1"),
        (true, "http://127.0.0.2:1 http://[::1]:1 https://agent.invalid"),
        (false, "http://agent.invalid http://10.0.0.1 http://169.254.170.24 http://localhost.invalid ftp://localhost"),
        (false, "http://localhost@agent.invalid /v1/credentials"),
    ] {
        for url in urls.split(' ') {
            assert_eq!(parse(&own_aws(), &[(FULL_URI, url)]).is_ok(), is_allowed, "{url}");
        }
    }
    let ecs = aws(&own_aws(), &[("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/v2/id"), (FULL_URI, "https://h.invalid")]);
    assert!(matches!(ecs.source, AwsSource::Container { endpoint, .. } if endpoint == "http://169.254.170.2/v2/id"));
}

#[test]
fn a_setting_that_cannot_be_applied_is_reported_without_its_value() {
    let with = |base: Variables<'static>, name, value| [base, &[(name, value)]].concat();
    let disabled = azure("").replace("true", "false");
    for (text, variables, message) in [
        (bedrock(""), with(KEYS, "AWS_PROFILE_NAME", "hidden"), "AWS profiles are not supported"),
        (bedrock("aws_profile_name: hidden"), KEYS.to_vec(), "AWS profiles are not supported"),
        (bedrock(""), with(IRSA, "AWS_PROFILE", "hidden"), "AWS_PROFILE is set"),
        (bedrock(""), with(KEYS, "AWS_ROLE_NAME", "hidden"), "is not an ARN"),
        (bedrock(""), with(KEYS, "AWS_WEB_IDENTITY_TOKEN", "hidden"), "is not a supported token source"),
        (bedrock(""), with(KEYS, "AWS_WEB_IDENTITY_TOKEN", "oidc/file//t"), "only with a role and a session name"),
        (bedrock("aws_role_name: os.environ/UNSET"), KEYS.to_vec(), "UNSET, which is not set"),
        (bedrock("aws_access_key_id: a"), IRSA.to_vec(), "has no key"),
        (bedrock(""), IRSA[1..].to_vec(), "Set AWS_ROLE_ARN"),
        (disabled, AKS.to_vec(), "enable_azure_ad_token_refresh"),
        (azure(""), AKS[1..].to_vec(), "set AZURE_CLIENT_ID"),
        (azure(""), with(AKS, "AZURE_CREDENTIAL", "ManagedIdentityCredential"), "AZURE_CREDENTIAL selects"),
        (own("azure"), with(AKS, "AZURE_AUTHORITY_HOST", "http://hidden.invalid"), "plain HTTP"),
        (own("azure"), with(AKS, "AZURE_TENANT_ID", "hidden/.."), "tenant_id is not valid"),
        (own("azure"), vec![], "finds neither AZURE_FEDERATED_TOKEN_FILE"),
        (own("aws"), IRSA.to_vec(), "has no valid AWS region"),
        (own_aws(), vec![], "finds no AWS credentials"),
        (own("hidden"), vec![], "auth: is not one of: api_key, aws"),
        (own("google, api_key: hidden"), vec![], "conflicts with api_key"),
        (own("{ aws: { role: hidden } }"), vec![], "has no setting `role`"),
        (own("{ aws: { region: eu-west-1, external_id: hidden } }"), KEYS.to_vec(), "needs aws.role_arn"),
        (own("{ aws: { region: eu-west-1, session_name: s } }"), KEYS.to_vec(), "applies only to a role"),
        (own("{ azure: { client_secret: '${SECRET}' } }"), AKS.to_vec(), "write os.environ/SECRET"),
        (own("token_file"), vec![], "needs a path"),
    ] {
        let error = parse(&text, &variables).err().unwrap_or_else(|| panic!("{text} {variables:?}"));
        assert!(error.contains(message) && !error.contains("hidden"), "{message}: {error}");
    }
    let unused = parse(&bedrock(&format!("api_key: k, aws_role_name: '{ROLE}'")), &[]).unwrap().remarks;
    assert!(unused.concat().contains("not read: litellm_params.aws_role_name"), "{unused:?}");
}
