//! Tests the libraries for scripts that go beyond Redis 7.0. The expected replies come from a real server.

use super::Client;

async fn assert_replies(cases: &[(&str, &str)]) {
    let mut client = Client::start();
    for (script, reply) in cases {
        let actual = client.eval(script);
        let actual = actual.split(" script: ").next().unwrap_or_default();
        assert_eq!(actual, *reply, "{script}");
    }
}

#[rustfmt::skip]
#[tokio::test]
async fn bit_works_as_in_redis() {
    assert_replies(&[
        (r"return bit.tohex(255)", r"$8 000000ff"),
        (r"return bit.tohex(255,4)", r"$4 00ff"),
        (r"return bit.tohex(255,-4)", r"$4 00FF"),
        (r"return bit.tohex(-1,8)", r"$8 ffffffff"),
        (r"return bit.bnot(0)", r":-1"),
        (r"return bit.tobit(4294967295)", r":-1"),
        (r"return bit.tobit(2^40+5)", r":5"),
        (r"return bit.band(1,3,5)", r":1"),
        (r"return bit.bor()", r"-ERR user_script:1: bad argument #1 to 'bor' (number expected, got no value)"),
        (r"return bit.lshift(1,31)", r":-2147483648"),
        (r"return bit.rshift(-1,1)", r":2147483647"),
        (r"return bit.arshift(-8,1)", r":-4"),
        (r"return bit.rol(0x12345678,12)", r":1164411171"),
        (r"return bit.ror(0x12345678,12)", r":1736516421"),
        (r"return bit.bswap(0x12345678)", r":2018915346"),
        (r"return bit.bxor(1,'2')", r":3"),
        (r"return bit.band(1.6,255)", r":2"),
        (r"return bit.band('x')", r"-ERR user_script:1: bad argument #1 to 'band' (number expected, got string)"),
        (r"return bit.lshift(1,33)", r":2"),
    ])
    .await;
}

#[rustfmt::skip]
#[tokio::test]
async fn struct_works_as_in_redis() {
    assert_replies(&[
        (r"return struct.pack('>I2','5')", r"$2 \x00\x05"),
        (r"return struct.pack('HH',1,2)", r"$4 \x01\x00\x02\x00"),
        (r"return struct.pack('<!4bi',1,2)", r"$8 \x01\x00\x00\x00\x02\x00\x00\x00"),
        (r"return struct.pack('s','abc')", r"$4 abc\x00"),
        (r"return struct.pack('c0','abc')", r"$3 abc"),
        (r"return struct.pack('c2','abc')", r"$2 ab"),
        (r"return struct.pack('c5','abc')", r"-ERR user_script:1: bad argument #3 to 'pack' (string too short)"),
        (r"return struct.pack('Bc0',3,'abc')", r"$4 \x03abc"),
        (r"return struct.pack('d',1.5)", r"$8 \x00\x00\x00\x00\x00\x00\xf8?"),
        (r"return struct.pack('f',1.5)", r"$4 \x00\x00\xc0?"),
        (r"return struct.pack('>l',-2)", r"$8 \xff\xff\xff\xff\xff\xff\xff\xfe"),
        (r"return struct.pack('T',1)", r"$8 \x01\x00\x00\x00\x00\x00\x00\x00"),
        (r"return struct.pack('x')", r"$1 \x00"),
        (r"return struct.pack('i3',1)", r"$3 \x01\x00\x00"),
        (r"return struct.pack('i33',1)", r"-ERR user_script:1: integral size 33 is larger than limit of 32"),
        (r"return struct.pack('q',1)", r"-ERR user_script:1: bad argument #1 to 'pack' (invalid format option 'q')"),
        (r"return struct.pack('i')", r"-ERR user_script:1: bad argument #2 to 'pack' (number expected, got nil)"),
        (r"return struct.pack('!3i',1)", r"-ERR user_script:1: alignment 3 is not a power of 2"),
        (r"return {struct.unpack('>I2H','\0\5\1\0')}", r"*3 :5 :256 :5"),
        (r"return {struct.unpack('s','abc\0d')}", r"*2 $3 abc :5"),
        (r"return {struct.unpack('s','abc')}", r"-ERR user_script:1: unfinished string in data"),
        (r"return {struct.unpack('Bc0','\3abcd')}", r"*2 $3 abc :5"),
        (r"return {struct.unpack('c2','abcd')}", r"*2 $2 ab :3"),
        (r"return {struct.unpack('c0','abcd')}", r"-ERR user_script:1: format 'c0' needs a previous size"),
        (r"return {struct.unpack('i','ab')}", r"-ERR user_script:1: bad argument #2 to 'unpack' (data string too short)"),
        (r"return {struct.unpack('b','\255')}", r"*2 :-1 :2"),
        (r"return {struct.unpack('B','\255',3)}", r"-ERR user_script:1: bad argument #2 to 'unpack' (data string too short)"),
        (r"return {struct.unpack('B','\255',0)}", r"-ERR user_script:1: bad argument #3 to 'unpack' (offset must be 1 or greater)"),
        (r"return struct.size('ib')", r":5"),
        (r"return struct.size('!8bd')", r":16"),
        (r"return struct.size('s')", r"-ERR user_script:1: bad argument #1 to 'size' (option 's' has no fixed size)"),
        (r"return struct.size('c0')", r"-ERR user_script:1: bad argument #1 to 'size' (option 'c0' has no fixed size)"),
        (r"return struct.size('>!4 b i h d')", r":20"),
        (r"return {struct.unpack('>d',struct.pack('>d',2.5))}", r"*2 :2 :9"),
        (r"return {tostring(struct.unpack('L',struct.pack('L',-1)))}", r"*1 $18 1.844674407371e+19"),
        (r"return struct.size('!')", r":0"),
        (r"return struct.pack('>i16',1)", r"$16 \x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x01"),
        (r"return struct.pack('>i16',-1)", r"$16 \x00\x00\x00\x00\x00\x00\x00\x00\xff\xff\xff\xff\xff\xff\xff\xff"),
    ])
    .await;
}

#[rustfmt::skip]
#[tokio::test]
async fn struct_refuses_sizes_and_offsets_that_overflow() {
    assert_replies(&[
        (r"return struct.size('c2147483647c9')", r":2147483656"),
        (r"return struct.size('c99999999999999999999c9')", r"-ERR user_script:1: integral size overflow"),
        (r"return struct.unpack('b','a',0/0)", r"-ERR user_script:1: bad argument #3 to 'unpack' (offset must be 1 or greater)"),
        (r"return struct.unpack('!i','a',1e300)", r"-ERR user_script:1: bad argument #2 to 'unpack' (data string too short)"),
        (r"return struct.unpack('','a',2^63) > 0", r":1"),
    ])
    .await;
}

#[rustfmt::skip]
#[tokio::test]
async fn cmsgpack_works_as_in_redis() {
    assert_replies(&[
        (r"return cmsgpack.pack(1)", r"$1 \x01"),
        (r"return cmsgpack.pack(-1)", r"$1 \xff"),
        (r"return cmsgpack.pack(200)", r"$2 \xcc\xc8"),
        (r"return cmsgpack.pack(-200)", r"$3 \xd1\xff8"),
        (r"return cmsgpack.pack(70000)", r"$5 \xce\x00\x01\x11p"),
        (r"return cmsgpack.pack(2^40)", r"$9 \xcf\x00\x00\x01\x00\x00\x00\x00\x00"),
        (r"return cmsgpack.pack(-2^40)", r"$9 \xd3\xff\xff\xff\x00\x00\x00\x00\x00"),
        (r"return cmsgpack.pack(1.5)", r"$5 \xca?\xc0\x00\x00"),
        (r"return cmsgpack.pack(0.1)", r"$9 \xcb?\xb9\x99\x99\x99\x99\x99\x9a"),
        (r"return cmsgpack.pack('abc')", r"$4 \xa3abc"),
        (r"return cmsgpack.pack(nil)", r"$1 \xc0"),
        (r"return cmsgpack.pack(true,false)", r"$2 \xc3\xc2"),
        (r"return cmsgpack.pack({1,2,3})", r"$4 \x93\x01\x02\x03"),
        (r"return cmsgpack.pack({a=1})", r"$4 \x81\xa1a\x01"),
        (r"return cmsgpack.pack({})", r"$1 \x90"),
        (r"return cmsgpack.pack({1,nil,3})", r"$5 \x82\x01\x01\x03\x03"),
        (r"return cmsgpack.pack(function() end)", r"$1 \xc0"),
        (r"return cmsgpack.pack()", r"-ERR user_script:1: bad argument #0 to 'pack' (MessagePack pack needs input.)"),
        (r"return cmsgpack.pack(string.rep('a',40))", r"$42 \xd9(aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"),
        (r"return #cmsgpack.pack(string.rep('a',300))", r":303"),
        (r"return {cmsgpack.unpack('\1\2\163abc')}", r"*3 :1 :2 $3 abc"),
        (r"return cmsgpack.unpack('')", r"$-1"),
        (r"return cmsgpack.unpack('\217')", r"-ERR user_script:1: Missing bytes in input."),
        (r"return cmsgpack.unpack('\193')", r"-ERR user_script:1: Bad data format in input."),
        (r"return {cmsgpack.unpack_one('\1\2\3')}", r"*2 :1 :1"),
        (r"return {cmsgpack.unpack_one('\1\2\3',1)}", r"*2 :2 :2"),
        (r"return {cmsgpack.unpack_one('\1\2\3',2)}", r"*2 :-1 :3"),
        (r"return {cmsgpack.unpack_limit('\1\2\3',2)}", r"*3 :2 :1 :2"),
        (r"return {cmsgpack.unpack_limit('\1\2\3',2,1)}", r"*3 :-1 :2 :3"),
        (r"return {cmsgpack.unpack_limit('\1\2\3',1,5)}", r"-ERR user_script:1: Start offset 5 greater than input length 3."),
        (r"return cmsgpack.unpack(cmsgpack.pack({a={1,2,{b='c'}}})).a[3].b", r"$1 c"),
        (r"return cmsgpack.unpack('\130\1')", r"-ERR user_script:1: Missing bytes in input."),
        (r"return cmsgpack.unpack(5)", r":53"),
        (r"return cmsgpack.unpack({})", r"-ERR user_script:1: bad argument #1 to 'unpack' (string expected, got table)"),
        (r"local t={} t.t=t return #cmsgpack.pack(t)", r":49"),
        (r"return cmsgpack.pack(2^63)", r"$5 \xca_\x00\x00\x00"),
        (r"return cmsgpack.pack(2^64)", r"$5 \xca_\x80\x00\x00"),
        (r"return cmsgpack.pack(3000000000)", r"$5 \xce\xb2\xd0^\x00"),
        (r"return cmsgpack.pack(1/0)", r"$5 \xca\x7f\x80\x00\x00"),
        (r"return cmsgpack.pack(-129,-33,-32,127,128,255,256,65535,65536,-32768,-32769)", r"$30 \xd1\xff\x7f\xd0\xdf\xe0\x7f\xcc\x80\xcc\xff\xcd\x01\x00\xcd\xff\xff\xce\x00\x01\x00\x00\xd1\x80\x00\xd2\xff\xff\x7f\xff"),
        (r"return cmsgpack.pack({[1]=1,[3]=1})", r"$5 \x82\x01\x01\x03\x01"),
        (r"return cmsgpack.unpack('\192')", r"$-1"),
        (r"return {cmsgpack.unpack_one('')}", r"*1 :-1"),
        (r"return cmsgpack.unpack('\196\3abc')", r"-ERR user_script:1: Bad data format in input."),
        (r"return cmsgpack.pack(cjson.null)", r"$1 \xc0"),
        (r"return {cmsgpack.unpack_one('\1\2\3',-1)}", r"-ERR user_script:1: Invalid request to unpack with offset of -1 and limit of 3."),
        (r"return cmsgpack.unpack_limit('\1',0)", r":1"),
    ])
    .await;
}

#[rustfmt::skip]
#[tokio::test]
async fn cjson_works_as_in_redis() {
    assert_replies(&[
        (r"return cjson.encode({a=1})", r#"$7 {"a":1}"#),
        (r"return cjson.encode({})", r"$2 {}"),
        (r"return cjson.encode({1,2,nil,4})", r"$12 [1,2,null,4]"),
        (r"return cjson.encode({[1]=1,[100]=2})", r"-ERR user_script:1: Cannot serialise table: excessively sparse array"),
        (r"return cjson.encode({1.5,0.1,1e100,123456789012345678, 1/3, cjson.null, true})", r"$63 [1.5,0.1,1e+100,1.2345678901235e+17,0.33333333333333,null,true]"),
        (r#"return cjson.encode('a/"\\\n\t\1')"#, r#"$19 "a\\/\\"\\\\\\n\\t\\u0001""#),
        (r"return cjson.encode(function() end)", r"-ERR user_script:1: Cannot serialise function: type not supported"),
        (r"return cjson.encode(1/0)", r"-ERR user_script:1: Cannot serialise number: must not be NaN or Inf"),
        (r"return cjson.encode()", r"-ERR user_script:1: bad argument #1 to 'encode' (expected 1 argument)"),
        (r"return cjson.encode({[1.5]=1})", r#"$9 {"1.5":1}"#),
        (r"return cjson.encode({[true]=1})", r"-ERR user_script:1: Cannot serialise boolean: table key must be a number or string"),
        (r"return cjson.encode({1,a=2})", r#"$13 {"1":1,"a":2}"#),
        (r"return cjson.encode({[3]=1})", r"$13 [null,null,1]"),
        (r"return cjson.encode('\127\200')", r#"$9 "\\u007f\xc8""#),
        (r"return cjson.encode({a={b={1,{c='d'}}}})", r#"$25 {"a":{"b":[1,{"c":"d"}]}}"#),
        (r"local t={} for i=1,1001 do t={t} end return cjson.encode(t)", r"-ERR user_script:1: Cannot serialise, excessive nesting (1001)"),
        (r"return cjson.decode('{bad')", r"-ERR user_script:1: Expected object key string but found invalid token at character 2"),
        (r"return cjson.decode('')", r"-ERR user_script:1: Expected value but found T_END at character 1"),
        (r"return cjson.decode('[1,2')", r"-ERR user_script:1: Expected comma or array end but found T_END at character 5"),
        (r"return cjson.decode('[1,2]x')", r"-ERR user_script:1: Expected the end but found invalid token at character 6"),
        (r"return tostring(cjson.decode('null') == cjson.null)", r"$4 true"),
        (r"return type(cjson.null)", r"$8 userdata"),
        (r"return tostring(cjson.decode('[NaN]')[1])", r"$3 nan"),
        (r#"return cjson.decode('"\\u00e9\\ud83d\\ude00"')"#, r"$6 \xc3\xa9\xf0\x9f\x98\x80"),
        (r#"return cjson.decode('"\\ud83d"')"#, r"-ERR user_script:1: Expected value but found invalid unicode escape code at character 2"),
        (r"return cjson.decode(string.rep('[',1001)..string.rep(']',1001))", r"-ERR user_script:1: Found too many nested data structures (1001) at character 1001"),
        (r"return cjson.decode(nil)", r"-ERR user_script:1: bad argument #1 to 'decode' (string expected, got nil)"),
        (r"return cjson.decode({})", r"-ERR user_script:1: bad argument #1 to 'decode' (string expected, got table)"),
        (r"return cjson.decode('01')", r":1"),
        (r"return cjson.decode('0x10')", r":16"),
        (r"return cjson.decode('tru')", r"-ERR user_script:1: Expected value but found invalid token at character 1"),
        (r#"return cjson.decode('{"a" 1}')"#, r"-ERR user_script:1: Expected colon but found T_NUMBER at character 6"),
        (r#"return cjson.decode('{"a":1,}')"#, r"-ERR user_script:1: Expected object key string but found T_OBJ_END at character 8"),
        (r#"return cjson.decode('"abc')"#, r"-ERR user_script:1: Expected value but found unexpected end of string at character 5"),
        (r#"return cjson.decode('"a\\qbc"')"#, r"-ERR user_script:1: Expected value but found invalid escape code at character 3"),
        (r"return cjson.decode('[1,]')", r"-ERR user_script:1: Expected value but found T_ARR_END at character 4"),
        (r#"return cjson.decode('{"a":[1,{"b":"c"}]}').a[2].b"#, r"$1 c"),
        (r#"return cjson.decode('{"a":1 "b"')"#, r"-ERR user_script:1: Expected comma or object end but found T_STRING at character 8"),
        (r"return cjson.decode(' [ 1 , 2 ] ')", r"*2 :1 :2"),
        (r"return #cjson.decode('[[],{},[[]]]')", r":3"),
        (r"return {cjson.encode_sparse_array()}", r"*3 $-1 :2 :10"),
        (r"cjson.encode_sparse_array(true,1,2) return cjson.encode({[1]=1,[100]=2})", r#"$15 {"1":1,"100":2}"#),
        (r"return {cjson.encode_max_depth(),cjson.decode_max_depth(),cjson.encode_number_precision()}", r"*3 :1000 :1000 :14"),
        (r"return {pcall(cjson.decode, 'x')}", r"*2 $-1 $53 Expected value but found invalid token at character 1"),
        (r"return select(2, pcall(cjson.decode, 'x'))", r"$53 Expected value but found invalid token at character 1"),
    ])
    .await;
}

#[tokio::test]
async fn server_is_an_alias_for_redis() {
    assert_replies(&[("return server == redis and server.call('ping')", "+PONG")]).await;
}

#[tokio::test]
async fn cjson_can_keep_empty_arrays() {
    let mut client = Client::start();
    for (script, reply) in [
        ("return cjson.encode(cjson.decode('[[],{},[1]]'))", "$11 [[],{},[1]]"),
        ("return getmetatable(cjson.decode('[]')).__is_cjson_array", ":1"),
        ("local t = cjson.decode('[1]') t.a = 2 return cjson.encode(t)", "$3 [1]"),
        ("return cjson.encode(setmetatable({}, {__is_cjson_array = 1}))", "$2 []"),
        ("return cjson.encode(setmetatable({}, {__is_cjson_array = false}))", "$2 {}"),
    ] {
        assert_eq!(client.eval(&format!("cjson.decode_array_with_array_mt(true) {script}")), reply, "{script}");
    }

    // Unlike in Redis, the settings are reset when the script ends.
    assert_eq!(client.eval("return cjson.encode(cjson.decode('[]'))"), "$2 {}");
}
