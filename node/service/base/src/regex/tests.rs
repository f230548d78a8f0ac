//! Expressions match as in fancy-regex, and no expression exceeds its bounds.

use proptest::{prelude::*, sample::select, test_runner::RngSeed};

use super::*;

fn pattern() -> impl Strategy<Value = String> {
    let atoms = r"a b B é \. . \w \W \d [a-b] [^a] [^\w.] [\w.-] \p{Lu} \P{Ll} \xE9 ab";
    let leaf = prop_oneof![
        4 => select(atoms.split(' ').collect::<Vec<_>>()),
        1 => select(vec!["^", "$", r"\b", r"\B", r"\<", "(?<=a)", "(?<!b|ab)", r"(?<!\w\.)", r"(?<n>a|b)\k<n>"]),
    ];
    leaf.prop_map(str::to_owned).prop_recursive(4, 16, 3, |inner| {
        let wrappers =
            "(?:_)* (?:_)+ (?:_)? (?:_)*? (?:_){2} (?:_){1,3} (?=_) (?!_) (?i:_) (?:_)a*+ (?>a|ab)_";
        prop_oneof![
            prop::collection::vec(inner.clone(), 2..4).prop_map(|parts| parts.concat()),
            prop::collection::vec(inner.clone(), 2..4).prop_map(|parts| format!("(?:{})", parts.join("|"))),
            (select(wrappers.split(' ').collect::<Vec<_>>()), inner)
                .prop_map(|(wrapper, inner)| wrapper.replace('_', &inner)),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(300) })]

    #[test]
    fn expressions_match_as_in_fancy_regex(
        pattern in pattern(),
        is_whole in any::<bool>(),
        names in prop::collection::vec("[aabbABéÉ1. ]{0,6}|[ab.]{30,60}", 20),
    ) {
        let pattern = if is_whole { format!("^(?:{pattern})$") } else { pattern };
        let Ok(reference) = fancy_regex::RegexBuilder::new(&pattern).optimize(false).build() else { return Ok(()) };
        let regex = Regex::new(&pattern).unwrap();
        for name in names {
            if let Ok(expected) = reference.is_match(&name) {
                prop_assert_eq!(regex.is_match(&name), expected, "{} on {}", pattern, name);
            }
        }
    }
}

#[test]
fn the_expressions_of_rabbitmqs_users_work_on_the_longest_names() {
    let long = |end: &str| format!("{}{end}", "a.".repeat(120));
    let many = (0..400).map(|number| format!("queue-{number}")).collect::<Vec<_>>().join("|");
    for (pattern, matching, other) in [
        (r"^(?!amq\.).*", "orders".to_owned(), "amq.gen-1".to_owned()),
        (r"^(?!.*\.dead$)(?!.*\.retry$).*$", long("x"), long("dead")),
        (r".*(?<!\.dlq)$", long("x"), long("dlq")),
        (r"^[\w.-]{1,255}$", long("x"), long("/")),
        (r"(.*a.*a.*a.*b)|.*z", long("z"), long("y")),
        (many.as_str(), long("queue-399"), long("queue-x")),
        (r"^(\w+)\.\1$", "ab.ab".to_owned(), "ab.ac".to_owned()),
        (r"^(<)?a(?(1)>|!)$", "<a>".to_owned(), "<a!".to_owned()),
        (r"(?i)^admin[^x]$", "ADMINy".to_owned(), "ADMINX".to_owned()),
        (r"(?i)^admin$", "Admin".to_owned(), "admın".to_owned()),
    ] {
        let regex = compile(pattern).unwrap();
        let found = [matching, other].map(|name| regex.is_match_within(&name, &mut { STEPS_MAX }));
        assert_eq!(found, [Some(true), Some(false)], "{pattern}");
    }
}

#[test]
fn an_expression_that_runs_out_of_steps_matches_nothing_even_if_it_is_negated() {
    let name = "a".repeat(255);
    for pattern in [r"^(?!(a|aa)*\1b)", r"(?:(?=.*$)x?){200}b|$"] {
        let (regex, mut steps_left) = (Regex::new(pattern).unwrap(), 3 * STEPS_MAX);
        assert!(regex.is_match("aa") && !regex.is_match(&name), "{pattern}");
        assert_eq!((regex.is_match_within(&name, &mut steps_left), steps_left), (None, 2 * STEPS_MAX));
    }
}

#[test]
fn an_expression_is_small_or_refused() {
    let look_aheads: String = (0..290).map(|number| format!(r"(?=\w{{20}}{number})")).collect();
    assert!(Regex::new(&look_aheads).unwrap().bytes() < 256 << 10);
    let wide_classes: String = (0..100).map(|number| format!(r"[\w{number}]")).collect();
    for invalid in [
        "(",
        "a\n",
        &"a".repeat(PATTERN_BYTES_MAX + 1),
        "((a{1000}){1000}){1000}",
        "(?:(?=a)b?){1000000000}",
        r"(a\g<1>?\g<1>?\g<1>?)",
        r"(a)\2",
        r"(?<=a*)b",
        r"(?i)[a[^b]]",
        &wide_classes,
    ] {
        assert!(compile(invalid).is_err(), "{invalid:.30}");
    }
}

#[test]
fn the_cache_is_bounded_in_bytes() {
    let (mut cache, large) = (Cache::default(), Arc::new(Regex::new("a{1,16000}").unwrap()));
    for number in [0, 0].into_iter().chain(0..200) {
        cache.insert(&format!("{number:03}"), Arc::clone(&large));
        assert_eq!(cache.bytes, cache.regexes.len() * (3 + large.bytes()));
    }
    assert!(cache.bytes <= CACHE_BYTES_MAX && cache.regexes.len() < 200);
}
