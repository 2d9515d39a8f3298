//! URLs and certificates, as `psql` takes them.

use macula_platform_entity::EntityStore as _;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use test_needs::needs;

use super::fixture::{TestFolder, assert_contains, findings, until_ok, until_says};
use crate::InvalidDatabaseUrl;
use crate::harness::PostgresServer;
use crate::settings::{DatabaseFiles, DatabaseSettings};

fn parse(url: &str) -> Result<DatabaseSettings, InvalidDatabaseUrl> {
    DatabaseSettings::parse(url, &DatabaseFiles { url: "url".into(), authorities: None })
}

#[test]
fn url_and_pairs_have_the_meaning_of_libpq() {
    for (url, expected) in [
        ("postgres://a:p%40s%2F@h/d", "a p@s/ d h port 5432"),
        ("postgresql://a:p/s?@h:1,[::1],[::2]:3/d\n", "a p/s? d h port 1,::1 port 5432,::2 port 3"),
        ("postgresql://h/d?user=a@b&password=p&port=7&", "a@b p d h port 7"),
        ("postgresql://a:p@/d?host=g,h&port=7&ssl=true", "a p d g port 7,h port 7"),
        (
            "postgresql://a:p@%2Frun/d?target_session_attrs=primary&gssencmode=disable",
            "a p d /run port 5432",
        ),
        (
            r"user = a\'\\ password='p \' s' dbname=d hostaddr=::1 keepalives_count=3",
            r"a'\ p ' s d ::1 port 5432",
        ),
        (
            "user=a password=sslmode=verify-ca dbname=d host=g host=h sslcert=''",
            "a sslmode=verify-ca d g port 5432,h port 5432",
        ),
    ] {
        let DatabaseSettings { hosts, driver, .. } = parse(url).unwrap();
        let hosts = hosts.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let password = str::from_utf8(driver.get_password().unwrap()).unwrap();
        assert_eq!(
            [driver.get_user().unwrap(), password, driver.get_dbname().unwrap(), &hosts].join(" "),
            expected
        );
    }
}

#[test]
fn url_that_cannot_be_followed_says_what_to_write() {
    for (options, advice) in [
        ("target_session_attrs=standby", "write `read-write`"),
        ("passfile=a", "into this file"),
        ("gssencmode=require", "`gssencmode`: remove it"),
        ("sslpassword=a", "decrypt the key"),
        ("currentSchema=a", "write `options=-csearch_path%3DSCHEMA`"),
        ("requiressl=1", "write `sslmode=verify-full` or"),
        ("require_auth=md5", "write `channel_binding=require`"),
        ("host=a@b", "option `host`"),
        ("sslcert=a", "write both"),
        ("port=1,2", "as many values"),
        ("port=x", "option `port`"),
        ("connect_timeout=x", "option `connect_timeout`"),
        ("user='a", "wrong syntax"),
    ] {
        assert_contains(parse(&format!("host=h {options}")).err().unwrap(), advice);
    }
}

#[test]
fn authorities_of_the_system_always_need_the_name() {
    for mode in ["''", "allow", "prefer", "require", "verify-ca", "verify-ca sslrootcert=system"] {
        let settings = parse(&format!("host=h sslmode={mode}")).unwrap();
        assert!(settings.tls.is_some() && !settings.accepts_any_name, "{mode}");
    }
}

#[tokio::test]
async fn dialer_names_each_host_that_has_no_address() {
    // A name with a null byte fails before any name server is asked.
    let folder = TestFolder::new();
    let store = folder.open("postgresql://macula@a%00:1,b%00:2/shop?sslmode=disable");

    let error = store.id().await.unwrap_err();
    assert_contains(&error, "a\0 port 1: ");
    assert_contains(&error, "; b\0 port 2: ");
}

fn certificate(common_name: &str, names: &[&str], is_authority: bool) -> CertificateParams {
    let mut params =
        CertificateParams::new(names.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
    params.distinguished_name.push(DnType::CommonName, common_name);
    if is_authority {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    params
}

#[needs(slow_tier, postgres)]
#[tokio::test]
async fn certificates_are_verified_as_the_url_says() {
    let (folder, [key, root_key]) =
        (TestFolder::new(), [(); 2].map(|()| KeyPair::generate().unwrap()));
    let authority = certificate("authority", &[], true);
    let root = authority.self_signed(&root_key).unwrap().pem();
    let issuer = Issuer::new(authority, root_key);
    let issue = |name| certificate(name, &[name], false).signed_by(&key, &issuer).unwrap().pem();
    // `openssl req -x509` makes an authority with only a common name.
    let mut params = certificate("db.invalid", &[], true);
    let (issued, own) = (issue("db.invalid"), params.self_signed(&key).unwrap().pem());
    params.not_after = rcgen::date_time_ymd(2001, 1, 1);
    let (expired, key, client) =
        (params.self_signed(&key).unwrap().pem(), key.serialize_pem(), issue("app"));
    for (name, text) in
        [("root", &root), ("own", &own), ("expired", &expired), ("key", &key), ("client", &client)]
    {
        folder.write(name, text);
    }
    let server = PostgresServer::start(Some((&issued, &key))).unwrap();
    server.write("root.crt", &root).unwrap();
    server
        .write(
            "pg_hba.conf",
            "host all macula 127.0.0.1/32 trust\nhostssl all app 127.0.0.1/32 cert\n",
        )
        .unwrap();
    server.sql("CREATE ROLE app LOGIN SUPERUSER").unwrap();
    let open = |options| {
        folder.open(&format!(
            "user=macula dbname=postgres hostaddr=127.0.0.1 port={} {options}",
            server.port()
        ))
    };
    assert_contains(
        findings(&open("sslrootcert=root sslmode=verify-ca")).await,
        "passes for the database",
    );
    for (served, options, outcome) in [
        (&issued, "sslrootcert=root host=db.invalid", "Ok("),
        (&issued, "sslrootcert=root sslmode=verify-ca", "Ok("),
        (&issued, "sslrootcert=root sslmode=require", "write a name of the certificate"),
        (&issued, "sslrootcert=own sslmode=verify-ca", "name the file"),
        (
            &issued,
            "sslrootcert=root host=db.invalid user=app",
            "requires a valid client certificate",
        ),
        (&issued, "sslrootcert=root host=db.invalid user=app sslcert=client sslkey=key", "Ok("),
        (&own, "sslrootcert=own host=db.invalid", "Ok("),
        (&own, "sslrootcert=own", "write a name of the certificate"),
        (&own, "sslrootcert=root sslmode=verify-ca", "name the file"),
        (&expired, "sslrootcert=expired host=db.invalid", "Expired"),
    ] {
        server.write("server.crt", served).unwrap();
        server.set("ssl_ca_file", "root.crt").unwrap();
        until_says(outcome, async || (options, open(options).id().await)).await;
    }
    server.set("ssl", "off").unwrap();
    until_says("write `sslmode=disable`", async || open("sslmode=prefer").id().await).await;

    if cfg!(unix) {
        let sockets = server.sql("SHOW data_directory").unwrap();
        server.set("unix_socket_directories", &sockets).unwrap();
        server.crash().unwrap();
        server.write("pg_hba.conf", "local all all trust\n").unwrap();
        server.resume().unwrap();
        let store = folder
            .open(&format!("postgresql://macula@/postgres?host={sockets}&port={}", server.port()));
        until_ok(async || store.id().await).await;
    }
}
