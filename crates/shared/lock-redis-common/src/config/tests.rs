//! Tests for parsing and formatting URLs.

use rand::{SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::*;

#[test]
fn urls_of_other_clients_have_one_canonical_form() {
    let sentinel = "redis+sentinel://a:26379,b:1/Main/2";
    let cluster = "rediss+cluster://a:6379,[::1]:6379";
    for (input, expected) in [
        ("\u{feff}'REDIS+Sentinel://ann:se/c?r,e@t#@a, b:1/Main/2/'\r\n", sentinel),
        ("redis-sentinel://a,b:1/2#Main", sentinel),
        ("redis-sentinel://a,b:1?sentinelMasterId=Main&database=2", sentinel),
        ("valkey-sentinel://a/2?sentinelServiceName=Main&node=b:1&sentinelPassword=secret", sentinel),
        ("redis+sentinel://a?addr=b%3A1&master_set=Main&db=2", sentinel),
        ("rediss+sentinel://a?sentinel_tls=no#7", "rediss+sentinel://a:26379/7/0?sentinel_tls=false"),
        ("rediss+cluster://:secret@a,[::1]", cluster),
        ("valkeys-cluster://a/0?node=[::1]", cluster),
        (
            "rediss://a?ssl_ca_certs=%2Fa+b&Accept-Eviction=1",
            "rediss://a:6379?accept_eviction=true&ca=/a%2Bb",
        ),
        ("unix:///a?pass=x@secret&db=1&accept_eviction=true", "unix:///a?db=1&accept_eviction=true"),
        ("unix:///a+b?pass=a+b&password=a%2Bb", "unix:///a+b"),
        ("redis://a?MaxTTL=90S&Replicas=2", "redis://a:6379?replicas=2&max_ttl=1m30s"),
        // These parameters agree with the rest of the URL, or are harmless.
        ("redis://a?db=0&ssl=false&ssl_cert_reqs=CERT_NONE&ca=&addr=&port=6379&timeout=5", "redis://a:6379"),
        ("rediss://ann:secret@a/2?db=2&tls=true&username=ann", "rediss://a:6379/2"),
        ("redis://a/2?dbindex=2&replication=no&max_idle=1&family=0&client_name=a", "redis://a:6379/2"),
        ("redis://ann:1?x=secret@a", "redis://a:6379"),
    ] {
        assert_eq!(Target::url(input).expect(input).address(), expected);
    }
}

#[test]
fn errors_state_the_cause_without_the_password() {
    for (input, cause) in [
        ("redis+sentinel://:secret@a/0", "name of the primary is missing"),
        ("redis+sentinel://a/main?sentinel_password=x#secret", "two different values"),
        ("redis+sentinel://a/main/1?db=2", "two different values"),
        ("redis+sentinel://a?sentinel_password=x@secret#main", "%40"),
        ("redis+sentinel://a#main?sentinel_password=secret", "before any `#`"),
        ("redis+sentinel://a/main?sentinel_username=ann", "requires sentinel_password"),
        ("redis+cluster://ann:secret", "the port must be"),
        ("redis+cluster://a,password=secret", "malformed"),
        ("redis+cluster://:secret@a,redis://:secret@b", "only once"),
        ("redis+cluster://a?ca=/a", "requires TLS"),
        ("redis+sentinel://a/main?ssl=true", "requires TLS"),
        ("redis://a?ca=/a", "requires TLS"),
        ("redis://a?ssl_cert_reqs=required", "requires TLS"),
        ("rediss://a?ssl_ca_path=/a", "ca=FILE"),
        ("rediss://a?ca_file=/a", "ca=FILE"),
        ("rediss://a?ssl_ca_cert=/a", "write ssl_ca_certs="),
        ("redis://a?replica=2", "write replicas="),
        ("redis+sentinel://a/main?databse=2", "write database="),
        ("redis+cluster://a?max_tll=60s", "write max_ttl="),
        ("redis://a?db=2", "redis://host/2"),
        ("redis://a?dbindex=2", "redis://host/2"),
        ("redis://a/1?Database=2", "redis://host/2"),
        ("unix:///a?database=2", "unix:///path?db=2"),
        ("redis://a?password=secret", "user:password@host"),
        ("redis+cluster://a?username=ann", "user:password@host"),
        ("redis://:secret@a?username=ann@b", "%40"),
        ("redis://a?port=6380", "redis://host:port"),
        ("redis://a?master_name=main", "redis+sentinel://"),
        ("redis://a?addr=b", "redis+cluster://"),
        ("rediss://a?ca=/run/job@1/ca.pem", "%40"),
        ("redis://a?replicas=&max_ttl=", "number of replicas"),
        ("redis://a?replicas=0&max_ttl=10s", "at least one replica"),
        ("redis://a?replicas=2&max_ttl=10", "max_ttl with a unit"),
        ("redis://a?replicas=2&max_ttl=0s", "from 50 ms"),
        ("redis+cluster://a?replicas=2&max_ttl=10s", "Redis Cluster doesn't support"),
        ("rediss://a?key=secret", "cert=FILE"),
        ("redis://a?accept_eviction=secret", "accept_eviction=true"),
    ] {
        let error = format!("{:?}", Target::url(input).expect_err(input));
        assert!(error.contains(cause) && !error.contains("secret"), "{input}: {error}");
    }
}

#[test]
fn random_urls_round_trip_without_the_password() {
    let schemes = ["redis", "rediss", "redis+sentinel", "rediss-sentinel", "rediss+cluster"];
    let pieces: Vec<_> =
        "a 7 é , ; : :1 [::1] / /a /2 ? & # @ = % %2F %40 ?ca= &cert= ?node= ?db= #insecure \
        ?replicas=2&max_ttl=1.5s"
            .split(' ')
            .collect();
    let mut random = StdRng::seed_from_u64(1);
    let mut accepted = 0;
    for round in 0..10_000 {
        let rest: String = (0..round % 7).map(|_| *pieces.choose(&mut random).unwrap()).collect();
        let input = format!("{}://ann:secret@a{rest}", schemes[round % schemes.len()]);
        let address = Target::url(&input).map(|target| target.address());
        assert!(!format!("{address:?}").contains("secret"), "{input}: {address:?}");
        if let Ok(address) = address {
            assert_eq!(Target::url(&address).expect(&input).address(), address, "{input}");
            accepted += 1;
        }
    }
    assert!(accepted > 1000, "only {accepted} URLs were valid");
}
