use quotum::{Budget, Builder, Claim, Pod, Preset, Quota, Usd, Zone};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let quotas = [Quota::tokens(100_000).per_minute()];
    let builder = Builder::from_env()?.preset(Preset::WholeLimit).deployment("gpt-4o", quotas);
    let limiter = builder.max_parallel_requests("gpt-4o", 8).build()?;
    let users = limiter.callers("user", [Quota::tokens(20_000).per_minute()])?;
    let budgets = limiter.budgets("user", [Budget::usd(200).per_month(Zone::UTC)])?;
    let handle = limiter.handle("gpt-4o")?; // Look it up once and keep it.
    let pod = Pod::from_env(&limiter).await?;
    pod.ready().await;

    // The caller's limits come first, and the slot comes before the deployment's quota.
    let mut of_user = users.caller(["alice"]).acquire(Claim::tokens(1_200)).await?;
    let mut dollars = budgets.caller(["alice"]).acquire(Usd::from_micros(80_000)).await?;
    let slot = limiter.slots("gpt-4o")?.acquire().await?;
    let mut permit = handle.acquire(Claim::tokens(1_200)).await?;
    of_user.start();
    dollars.start();
    permit.start();
    // Send the request and read its response here.
    of_user.settle(870);
    dollars.settle(Usd::from_micros(30_000));
    permit.settle(870);
    drop(slot); // Before your caller gets the last byte.

    pod.leave().await; // Hands unused quota to the other pods.
    Ok(())
}
