package proof;

import java.io.DataInputStream;
import java.io.DataOutputStream;
import java.io.EOFException;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import org.apache.kafka.common.message.DeleteGroupsRequestData;
import org.apache.kafka.common.message.DescribeGroupsRequestData;
import org.apache.kafka.common.message.DescribeTopicPartitionsRequestData;
import org.apache.kafka.common.message.StreamsGroupDescribeRequestData;
import org.apache.kafka.common.protocol.ApiKeys;
import org.apache.kafka.common.protocol.ApiMessage;
import org.apache.kafka.common.requests.AbstractResponse;
import org.apache.kafka.common.requests.ApiVersionsResponse;
import org.apache.kafka.common.requests.RequestHeader;
import org.apache.kafka.common.requests.RequestUtils;

/** Sends every API and version that a broker does not advertise, and prints them by what Kafka's parser reads. */
public final class Refusals {
  private Refusals() {}

  public static void main(String[] arguments) throws Exception {
    int port = Integer.parseInt(arguments[1].split("[:,]")[1]);
    ApiVersionsResponse advertised;
    try (var socket = new Socket("127.0.0.1", port)) {
      advertised = (ApiVersionsResponse) call(socket, ApiKeys.API_VERSIONS, (short) 0);
    }
    Map<String, String> outcomes = new TreeMap<>();
    for (ApiKeys api : ApiKeys.values()) {
      var served = advertised.apiVersion(api.id);
      for (short version : api.allVersions()) {
        if (served == null || version > served.maxVersion()) {
          outcomes.merge(outcome(port, api, version), " " + api.name + "-" + version, String::concat);
        }
      }
    }
    outcomes.forEach((outcome, apis) -> System.out.println(outcome + ":" + apis));
  }

  private static String outcome(int port, ApiKeys api, short version) throws Exception {
    try (var socket = new Socket("127.0.0.1", port)) {
      call(socket, api, version);
      // The connection stays usable.
      return call(socket, api, version).errorCounts().keySet().toString();
    } catch (EOFException closed) {
      return "closed";
    }
  }

  private static AbstractResponse call(Socket socket, ApiKeys api, short version) throws Exception {
    var header = new RequestHeader(api, version, "refusals", 7);
    ByteBuffer request = RequestUtils.serialize(header.data(), header.headerVersion(), request(api), version);
    socket.setTcpNoDelay(true);
    var out = new DataOutputStream(socket.getOutputStream());
    out.writeInt(request.remaining());
    out.write(request.array(), 0, request.remaining());
    var in = new DataInputStream(socket.getInputStream());
    ByteBuffer frame = ByteBuffer.wrap(in.readNBytes(in.readInt()));
    AbstractResponse response = AbstractResponse.parseResponse(frame, header);
    // The parser of ApiVersions falls back to version 0 on a copy of the frame.
    if (frame.hasRemaining() && api != ApiKeys.API_VERSIONS) {
      throw new IllegalStateException("the response to " + header + " is too long");
    }
    return response;
  }

  private static ApiMessage request(ApiKeys api) {
    List<String> names = List.of("one", "two");
    return switch (api) {
      case DESCRIBE_GROUPS -> new DescribeGroupsRequestData().setGroups(names);
      case DELETE_GROUPS -> new DeleteGroupsRequestData().setGroupsNames(names);
      case STREAMS_GROUP_DESCRIBE -> new StreamsGroupDescribeRequestData().setGroupIds(names);
      case DESCRIBE_TOPIC_PARTITIONS -> new DescribeTopicPartitionsRequestData().setTopics(
          names.stream().map(name -> new DescribeTopicPartitionsRequestData.TopicRequest().setName(name)).toList());
      default -> api.messageType.newRequest();
    };
  }
}
