//! Tests for the amounts of an entry's limits.

use super::*;
use crate::Quota;

#[test]
fn negative_or_huge_amount_means_no_limit() {
    let above = (Quota::MAX_AMOUNT + 1).to_string();
    for name in ["tpm", "rpm", "itpm", "otpm", "tpd", "rpd"] {
        for amount in ["-1", "-0.5", "'-1_000'", &above, "9223372036854775807", "99999999999999999999999", "1e30"] {
            let config = read(&one(&format!("      {name}: {amount}\n"))).unwrap();
            assert_eq!(config.deployments[0].quotas, [no_limit()], "{name}: {amount}");
            let warning = format!("amounts that mean no limit: model_list[0].litellm_params.{name} (");
            assert!(config.remarks.concat().contains(&warning), "{:?}", config.remarks);
        }
    }
}

#[test]
fn negative_amount_leaves_the_other_limits_in_force() {
    let params =
        format!("      api_key: k\n      rpm: os.environ/RPM\n      tpm: {}\n      rpd: 7\n", Quota::MAX_AMOUNT);
    let env = |name: &str| (name == "RPM").then(|| "-1".to_owned());
    let config = parse(&one(&params), "litellm.yaml", &env, &Flags::default()).unwrap();
    assert_eq!(units(&config.deployments[0]), [(Unit::Tokens, Quota::MAX_AMOUNT), (Unit::Requests, 7)]);
    assert!(config.remarks.concat().contains("rpm (negative)"), "{:?}", config.remarks);
}

#[test]
fn zero_closes_an_entry_beside_a_negative_amount() {
    assert!(read(&one("      rpm: -1\n      tpm: 0\n")).unwrap().deployments.is_empty());
}
